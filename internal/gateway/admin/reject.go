package admin

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// isAPI reports whether a request is addressed to the HTTP API.
func isAPI(r *http.Request) bool {
	return strings.HasPrefix(r.URL.Path, "/v1/") || strings.HasPrefix(r.URL.Path, "/almanac.v1.")
}

// reject responds with an error before a request has reached its handler. A client of the API gets
// the same JSON fields as in the API's own errors.
func reject(w http.ResponseWriter, r *http.Request, status int, f *fault.Error) {
	if !isAPI(r) {
		writeText(w, status, explain(f))
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	// Encoding fails only if the client has disconnected.
	_ = json.NewEncoder(w).Encode(map[string]string{"error": f.Text, "reason": f.Kind.String(), "remedy": f.Remedy})
}

// reserved is implemented by the remote addresses of package ports.
type reserved interface {
	// Reserved reports whether the connection exceeds the port's limit, and was accepted only
	// because it might carry a health check.
	Reserved() bool
}

// limitReserve serves only one request on a connection from the port's reserve, and rejects that
// request unless it is a health check.
func limitReserve(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if p, ok := peer.FromContext(r.Context()); ok {
			if c, ok := p.Addr.(reserved); ok && c.Reserved() {
				w.Header().Set("Connection", "close")
				if !slices.Contains(healthPaths, r.URL.Path) {
					reject(w, r, http.StatusServiceUnavailable,
						fault.New(fault.Busy, "this node has too many connections on its HTTP port").
							WithRemedy("retry with backoff, close idle connections, or use another node"))
					return
				}
			}
		}
		next.ServeHTTP(w, r)
	})
}
