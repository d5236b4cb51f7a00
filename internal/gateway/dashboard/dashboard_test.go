package dashboard

import (
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
)

// get requests a path. Each header has the form "Name: value".
func get(t *testing.T, path string, headers ...string) (*http.Response, string) {
	t.Helper()
	r := httptest.NewRequest("GET", path, nil)
	for _, h := range headers {
		name, value, _ := strings.Cut(h, ": ")
		r.Header.Set(name, value)
	}
	w := httptest.NewRecorder()
	New().ServeHTTP(w, r)
	return w.Result(), w.Body.String()
}

// Each page has a content security policy that restricts it to resources from its node, and every
// resource that it references exists.
func TestPagesHaveSecurityHeadersAndValidLinks(t *testing.T) {
	names := regexp.MustCompile(`(?:src|href|action)="(/[^"?]*)|from '\./([^']*)`)
	seen := map[string]bool{}
	var follow func(path string)
	follow = func(path string) {
		if seen[path] {
			return
		}
		seen[path] = true
		a, body := get(t, path)
		if a.StatusCode != 200 || len(body) == 0 {
			t.Errorf("%s: status %d, %d bytes", path, a.StatusCode, len(body))
		}
		for name, want := range map[string]string{
			"Content-Security-Policy": "default-src 'none'; script-src 'self';", "X-Content-Type-Options": "nosniff",
			"Cache-Control": "no-cache",
		} {
			if got := a.Header.Get(name); !strings.HasPrefix(got, want) {
				t.Errorf("%s: %s is %q", path, name, got)
			}
		}
		for _, m := range names.FindAllStringSubmatch(body, -1) {
			if m[2] != "" {
				m[1] = "/ui/" + m[2]
			}
			follow(m[1])
		}
	}
	follow("/")
	follow("/ui/group")
	follow("/ui/queue")
	follow("/ui/job")
	if len(seen) < 10 {
		t.Errorf("only %v are linked", seen)
	}
}

// No file uses a feature that the content security policy blocks: building HTML from strings, or
// inline scripts and styles.
func TestPagesUseNoInlineCodeOrHTMLInjection(t *testing.T) {
	list, err := files.ReadDir("ui")
	if err != nil {
		t.Fatal(err)
	}
	forbidden := regexp.MustCompile(
		`innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|new Function|style="|<style|<script>|\son[a-z]+="|https?://(?:[^w]|w[^w])`)
	for _, f := range list {
		b, err := files.ReadFile("ui/" + f.Name())
		if err != nil {
			t.Fatal(err)
		}
		if found := forbidden.Find(b); found != nil {
			t.Errorf("%s has %s", f.Name(), found)
		}
	}
}

// Every list request that a page makes is bounded.
func TestPagesLimitListRequests(t *testing.T) {
	lists := regexp.MustCompile(
		`call\('(Events/ListTopics|(?:Groups|Keyspaces|Schedules)/List|Cluster/(?:Nodes|Operators|Ranges))'[^\n]*`)
	bounded := regexp.MustCompile(`limit|largest|rangeIds|key: toBase64`)
	pages, err := files.ReadDir("ui")
	if err != nil {
		t.Fatal(err)
	}
	seen := 0
	for _, f := range pages {
		b, err := files.ReadFile("ui/" + f.Name())
		if err != nil {
			t.Fatal(err)
		}
		for _, ask := range lists.FindAll(b, -1) {
			if seen++; !bounded.Match(ask) {
				t.Errorf("%s: %s has no limit", f.Name(), ask)
			}
		}
	}
	if seen < 6 {
		t.Errorf("only %d lists were found", seen)
	}
}

func TestTheme(t *testing.T) {
	for query, want := range map[string]string{
		"": `<html lang="en">`, "?theme=dark": `<html lang="en" class="dark">`,
		"?theme=light":              `<html lang="en" class="light">`,
		"?theme=%22%3E%3Cscript%3E": `<html lang="en">`,
	} {
		if _, body := get(t, "/"+query); !strings.Contains(body, want) || strings.Contains(body, "<script>") {
			t.Errorf("%q: no %s in\n%s", query, want, body)
		}
	}
	if _, body := get(t, "/ui/topics?theme=dark"); !strings.Contains(body, `href="/?theme=dark"`) {
		t.Errorf("a link forgets the theme:\n%s", body)
	}
}

// A browser that has cached a file receives it again only if it has changed.
func TestUnchangedFileIsNotResent(t *testing.T) {
	a, _ := get(t, "/ui/now.js")
	if again, body := get(t, "/ui/now.js", "If-None-Match: "+a.Header.Get("ETag")); again.StatusCode != 304 ||
		body != "" {
		t.Errorf("status %d with %d bytes", again.StatusCode, len(body))
	}
	if a, _ := get(t, "/ui/frame.html"); a.StatusCode != 404 {
		t.Errorf("a template can be read: %d", a.StatusCode)
	}
}
