package node

import (
	"bytes"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/client"
)

// A request that is too large even for the transport fails with an error that names the applicable
// limit.
func TestOversizedRequestsNameTheNodesLimits(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	large := make([]byte, 33<<20)
	for _, x := range []struct{ method, path, want string }{
		{"PUT", "/v1/kv/default/k", "16777216"}, {"POST", "/v1/topics/t/events", "4194304"},
	} {
		r, err := http.NewRequestWithContext(t.Context(), x.method, "http://"+n.HTTPAddress()+x.path,
			bytes.NewReader(large))
		if err != nil {
			t.Fatal(err)
		}
		r.Close = true
		response, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		body, _ := io.ReadAll(response.Body)
		response.Body.Close()
		if response.StatusCode != http.StatusRequestEntityTooLarge || !strings.Contains(string(body), x.want) {
			t.Errorf("%s: %d %s", x.path, response.StatusCode, body)
		}
	}
	c := connect(t, n)
	if _, err := c.Events.CreateTopic(t.Context(), "t", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	_, err := c.Events.Publish(t.Context(), "t", client.NewEvent{Payload: large})
	if client.ReasonOf(err) != client.ReasonTooLarge || !strings.Contains(err.Error(), "4 MiB") {
		t.Errorf("publish: %v", err)
	}
}
