// Package dashboard serves the pages that show a cluster to people. They are files and know nothing
// of the cluster: a page is a client of almanac.v1 like any other, and asks for its data over HTTP.
// So whoever may not use the API learns nothing here.
package dashboard

import (
	"bytes"
	"crypto/sha256"
	"embed"
	"fmt"
	"html/template"
	"net/http"
	"path"
	"time"
)

// files has for each page its content and its script, and what all pages share.
//
//go:embed ui
var files embed.FS

// contentSecurityPolicy allows a page what its own node serves and nothing else. Scripts can't make markup of
// text, so names, keys and payloads stay text.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"form-action 'self'; " +
	"base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

// mediaTypes are the media types of the files, by extension.
var mediaTypes = map[string]string{
	".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml",
}

// New returns the handler of the pages: of the first one at /, and of all else below /ui/.
func New() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", page("now"))
	mux.HandleFunc("GET /ui/topics", page("topics"))
	mux.HandleFunc("GET /ui/topic", page("topic"))
	mux.HandleFunc("GET /ui/group", page("group"))
	mux.HandleFunc("GET /ui/keys", page("keys"))
	mux.HandleFunc("GET /ui/nodes", page("nodes"))
	mux.HandleFunc("GET /ui/{file}", file)
	return mux
}

// page serves a page in the frame that all pages share.
func page(name string) http.HandlerFunc {
	t := template.Must(template.ParseFS(files, "ui/frame.html", "ui/"+name+".html"))
	return func(w http.ResponseWriter, r *http.Request) {
		view := struct{ Page, Theme string }{Page: name}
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

// file serves a file as it is.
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

// send answers with content that a browser may keep, but not use without asking whether it is still
// the same: after an upgrade all parts of a page are new at once.
func send(w http.ResponseWriter, r *http.Request, contentType string, b []byte) {
	h := w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer") // a page's address has names
	h.Set("Cache-Control", "no-cache")
	h.Set("Vary", "Accept")
	h.Set("ETag", fmt.Sprintf(`"%x"`, sha256.Sum256(b)))
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(b))
}
