package admin

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/almanacdb/almanac/internal/network/auth"
)

func TestWithholdLastsUntilSetAuthorizer(t *testing.T) {
	s := New(Options{})
	wants := func(path string, code int) {
		t.Helper()
		w := httptest.NewRecorder()
		if s.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil)); w.Code != code {
			t.Errorf("%s: status %d, want %d", path, w.Code, code)
		}
	}
	s.RequireAuthorizer()
	wants("/metrics", http.StatusServiceUnavailable)
	wants("/debug/pprof/heap", http.StatusServiceUnavailable)
	wants("/healthz", http.StatusOK)
	s.SetAuthorizer(auth.New(auth.Options{}))
	wants("/metrics", http.StatusOK)
}
