// Package dashboard serves the web dashboard. The pages are static files that contain no cluster
// data. Each page fetches its data from the almanac.v1 API over HTTP, like any other client. The
// API's access control therefore protects everything that the dashboard shows.
package dashboard

import (
	"bytes"
	"crypto/sha256"
	"embed"
	"fmt"
	"html/template"
	"net/http"
	"net/url"
	"path"
	"time"
)

// files holds the HTML template and the script of each page, and the assets that the pages share.
//
//go:embed ui
var files embed.FS

// contentSecurityPolicy allows a page to load resources only from the node that served the page. It
// also prevents scripts from turning strings into HTML: it requires Trusted Types, but allows no
// policy that could create them. Names, keys and payloads therefore cannot inject markup.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; " +
	"connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; " +
	"require-trusted-types-for 'script'; trusted-types 'none'"

// mediaTypes maps file extensions to media types. The dashboard serves only files with these
// extensions.
var mediaTypes = map[string]string{
	".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml",
}

// New returns the dashboard's HTTP handler. It serves the home page at /, and all other pages and
// assets under /ui/.
func New() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", page("now"))
	mux.Handle("GET /ui/{$}", http.RedirectHandler("/", http.StatusFound))
	mux.HandleFunc("GET /ui/queues", page("queues"))
	mux.HandleFunc("GET /ui/queue", page("group"))
	mux.HandleFunc("GET /ui/job", page("job"))
	mux.HandleFunc("GET /ui/topics", page("topics"))
	mux.HandleFunc("GET /ui/topic", page("topic"))
	mux.HandleFunc("GET /ui/group", page("group"))
	mux.HandleFunc("GET /ui/schedules", page("allschedules"))
	mux.HandleFunc("GET /ui/search", page("find"))
	mux.HandleFunc("GET /ui/keys", page("keys"))
	mux.HandleFunc("GET /ui/nodes", page("nodes"))
	mux.HandleFunc("GET /ui/{file}", file)
	return mux
}

// page returns a handler that renders the named page inside the shared layout, frame.html.
func page(name string) http.HandlerFunc {
	t := template.Must(template.ParseFS(files, "ui/frame.html", "ui/"+name+".html"))
	return func(w http.ResponseWriter, r *http.Request) {
		view := struct{ Page, Section, Theme string }{Page: name, Section: section(name, r.URL)}
		if theme := r.URL.Query().Get("theme"); theme == "dark" || theme == "light" {
			view.Theme = theme
		}
		var b bytes.Buffer
		if err := t.ExecuteTemplate(&b, "frame.html", view); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		send(w, r, "text/html; charset=utf-8", b.Bytes())
	}
}

// section returns the entry of the navigation bar to which a page belongs. A queue is a topic with
// the group "workers", so queues and groups share their pages.
func section(page string, u *url.URL) string {
	query := u.Query()
	switch {
	case u.Path == "/ui/queue", page == "group" && query.Get("name") == "workers", page == "job" && query.Has("queue"):
		return "queues"
	case page == "topic", page == "group", page == "job":
		return "topics"
	}
	return page
}

// file serves a script, style sheet or image. It does not serve the HTML templates.
func file(w http.ResponseWriter, r *http.Request) {
	name := r.PathValue("file")
	b, err := files.ReadFile("ui/" + name)
	t, ok := mediaTypes[path.Ext(name)]
	if err != nil || !ok {
		http.NotFound(w, r)
		return
	}
	send(w, r, t, b)
}

// send writes a response with an ETag. A browser is allowed to cache the response, but must
// revalidate it before each use. This keeps a page from loading stale files after an upgrade.
func send(w http.ResponseWriter, r *http.Request, contentType string, b []byte) {
	h := w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer") // page URLs contain keys and topic names
	h.Set("Cache-Control", "no-cache")
	h.Set("Vary", "Accept")
	h.Set("ETag", fmt.Sprintf(`"%x"`, sha256.Sum256(b)))
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(b))
}
