package node

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestCurlExamples runs the examples of docs/developing/http-api.md, and checks that each prints
// the output that the page shows. In that output, "…" marks omitted text.
func TestCurlExamples(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	if _, err := exec.LookPath("curl"); err != nil {
		t.Fatal("curl is not installed")
	}
	doc, err := os.ReadFile("../../../docs/developing/http-api.md")
	if err != nil {
		t.Fatal(err)
	}
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	// Ignore times, revisions and the spaces in JSON, which differ between runs.
	times := regexp.MustCompile(`[0-9]{13,}`)
	plain := func(s string) string { return times.ReplaceAllString(strings.ReplaceAll(s, " ", ""), "TIME") }
	ran, dir := 0, t.TempDir()
	for _, block := range regexp.MustCompile("(?s)```console\n(.*?)```").FindAllStringSubmatch(string(doc), -1) {
		for _, example := range strings.Split(block[1], "$ ")[1:] {
			example = strings.ReplaceAll(example, "\\\n", "") // join continuation lines
			command, shown, _ := strings.Cut(example, "\n")
			command = strings.ReplaceAll(command, "localhost:7402", n.HTTPAddress())
			shell := exec.CommandContext(t.Context(), "sh", "-c", strings.ReplaceAll(command, "curl ", "curl -sS "))
			shell.Dir = dir
			out, err := shell.CombinedOutput()
			if err != nil {
				t.Fatalf("%s: %v: %s", command, err, out)
			}
			for line := range strings.Lines(shown) {
				for part := range strings.SplitSeq(strings.TrimSpace(line), "…") {
					if !strings.Contains(plain(string(out)), plain(part)) {
						t.Errorf("%s\nprints %s\nwhich does not contain %s", command, out, part)
					}
				}
			}
			ran++
		}
	}
	if ran < 5 {
		t.Errorf("only %d examples found", ran)
	}
}

// ask sends a request to a node's HTTP address.
func ask(ctx context.Context, n *Node, method, path string) (status int, body string, err error) {
	r, err := http.NewRequestWithContext(ctx, method, "http://"+n.HTTPAddress()+path, strings.NewReader("v"))
	if err != nil {
		return 0, "", err
	}
	r.Close = true
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(b), err
}

func TestHTTPAPICanBeDisabled(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	if code, body, err := ask(t.Context(), n, "PUT", "/v1/kv/default/k"); code != 503 ||
		!strings.Contains(body, "--http-api") {
		t.Errorf("%d %s %v", code, body, err)
	}
	if code, body, err := ask(t.Context(), n, "GET", "/healthz"); code != 200 {
		t.Errorf("%d %s %v", code, body, err)
	}
}

// The dashboard is a client of the HTTP API, so it is served only if the API is enabled.
func TestDashboardIsServedOnlyWithHTTPAPI(t *testing.T) {
	t.Parallel()
	for _, on := range []bool{true, false} {
		o := testOptions(t.TempDir())
		o.HTTPAPI = on
		n := start(t, o)
		r, err := http.NewRequestWithContext(t.Context(), "GET", "http://"+n.HTTPAddress()+"/", nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Close = true
		r.Header.Set("Accept", "text/html")
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if is := strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html"); is != on {
			t.Errorf("with the API %t, a browser gets %s", on, resp.Header.Get("Content-Type"))
		}
	}
}

// A node that has not joined a cluster responds with the command that initializes one. Once it has
// joined, it serves keys at the same address.
func TestHTTPAPIServesKeysOnlyAfterInit(t *testing.T) {
	t.Parallel()
	o := joined(t, 1)[0]
	o.HTTPAPI = true
	n := start(t, o)
	if code, body, err := ask(t.Context(), n, "GET", "/v1/kv/default/k"); code != 503 ||
		!strings.Contains(body, "almanac init --endpoints "+n.Address()) {
		t.Errorf("%d %s %v", code, body, err)
	}
	if _, err := connect(t, n).Cluster.Init(t.Context()); err != nil {
		t.Fatal(err)
	}
	poll.Until(t, 20*time.Second, "a member takes keys", func(ctx context.Context) error {
		code, body, err := ask(ctx, n, "PUT", "/v1/kv/default/k")
		if err == nil && code != 204 {
			err = fmt.Errorf("%d %s", code, body)
		}
		return err
	})
}
