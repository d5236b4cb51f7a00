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

// The examples of docs/developing/http-api.md work, and print at least what the document shows.
func TestCurlExamples(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	if _, err := exec.LookPath("curl"); err != nil {
		t.Skip("there is no curl")
	}
	doc, err := os.ReadFile("../../../docs/developing/http-api.md")
	if err != nil {
		t.Fatal(err)
	}
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	// Times and revisions differ, and so do the spaces in JSON.
	times := regexp.MustCompile(`[0-9]{13,}`)
	plain := func(s string) string { return times.ReplaceAllString(strings.ReplaceAll(s, " ", ""), "TIME") }
	ran, dir := 0, t.TempDir()
	for _, block := range regexp.MustCompile("(?s)```console\n(.*?)```").FindAllStringSubmatch(string(doc), -1) {
		for _, example := range strings.Split(block[1], "$ ")[1:] {
			command, shown, _ := strings.Cut(example, "\n")
			command = strings.ReplaceAll(command, "localhost:7402", n.HTTPAddress())
			shell := exec.CommandContext(t.Context(), "sh", "-c", strings.ReplaceAll(command, "curl ", "curl -sS "))
			shell.Dir = dir
			out, err := shell.CombinedOutput()
			if err != nil {
				t.Fatalf("%s: %v: %s", command, err, out)
			}
			for line := range strings.Lines(shown) {
				if !strings.Contains(plain(string(out)), plain(strings.TrimSpace(line))) {
					t.Errorf("%s\nprints %s\nand not %s", command, out, line)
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

func TestAPIOverHTTPCanBeOff(t *testing.T) {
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

// The page is a client of the API, so it is there or not with it.
func TestPagesGoWithTheAPI(t *testing.T) {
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

// A node that waits for a cluster says how to form one. Once it is a member, it serves keys at the
// same address.
func TestHTTPOfAWaitingNode(t *testing.T) {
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
