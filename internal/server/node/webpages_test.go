package node

import (
	"net/http"
	"testing"

	"github.com/almanacdb/almanac/client"
)

// statusOfGet returns the status of a GET request. The headers are pairs of a name and a value.
func statusOfGet(t *testing.T, n *Node, path string, headers ...string) int {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+n.HTTPAddress()+path, nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	r.Host, r.Close = r.Header.Get("Host"), true
	response, err := http.DefaultClient.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	_ = response.Body.Close()
	return response.StatusCode
}

func TestWebPagesCanNeitherPollNorUseAForeignHost(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	c := connect(t, n)
	if _, err := c.Events.CreateTopic(t.Context(), "mail", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	want := func(status int, path string, headers ...string) {
		t.Helper()
		if got := statusOfGet(t, n, path, headers...); got != status {
			t.Errorf("%s with %q: got %d, want %d", path, headers, got, status)
		}
	}
	const poll = "/v1/topics/mail/groups/g/events?wait=1ms"
	want(http.StatusForbidden, poll, "Sec-Fetch-Site", "cross-site")
	want(http.StatusForbidden, poll, "Sec-Fetch-Site", "same-site") // another port of localhost
	want(http.StatusForbidden, poll, "Origin", "http://page.test")
	want(http.StatusForbidden, poll, "User-Agent", "Mozilla/5.0", "Accept-Language", "en")
	if groups, err := c.Groups.List(t.Context(), "mail"); err != nil || len(groups) > 0 {
		t.Errorf("the topic has the groups %v, %v", groups, err)
	}
	want(http.StatusOK, poll, "Sec-Fetch-Site", "same-origin", "User-Agent", "Mozilla/5.0", "Accept-Language", "en")
	want(http.StatusOK, poll, "Sec-Fetch-Mode", "cors", "User-Agent", "node", "Accept-Language", "*")
	want(http.StatusOK, poll, "User-Agent", "Mozilla/5.0 PowerShell/7.5")

	for _, path := range []string{"/", "/metrics", "/debug/pprof/", "/healthz", "/health", "/v1/overview"} {
		want(http.StatusForbidden, path, "Host", "page.test:7402")
		for _, host := range []string{"localhost:7402", "10.1.2.3:7402", "[::1]"} {
			want(http.StatusOK, path, "Host", host)
		}
	}

	// With access control, the name may be that of a reverse proxy.
	token := tokenFor(t.Context(), t, c, "roots", "root")
	if _, err := showing(t, n, token).Access.Set(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	want(http.StatusOK, "/healthz", "Host", "proxy.test")
	want(http.StatusUnauthorized, "/metrics", "Host", "proxy.test")
	want(http.StatusOK, "/metrics", "Host", "proxy.test", "Authorization", "Bearer "+token)
}
