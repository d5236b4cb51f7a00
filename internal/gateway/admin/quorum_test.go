package admin

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// The alerts for a lost quorum need their metrics for longer than cached permissions are valid. The
// permissions may have been revoked meanwhile, so the node withholds all other metrics.
func TestMetricsShowOnlyHealthWhilePermissionsAreUnconfirmed(t *testing.T) {
	now := clock.NewManual(wallMS)
	serverWith := func(install func(*auth.Authorizer)) *Server {
		s, g := New(Options{}), auth.New(auth.Options{Mono: now.Mono, Validity: time.Minute, Closed: true})
		install(g)
		s.SetAuthorizer(g)
		s.SetMember(newCluster(replicaOf(base.SystemRange, 0)))
		return s
	}
	request := func(s *Server, path string) (int, string) {
		w := httptest.NewRecorder()
		s.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		return w.Code, w.Body.String()
	}
	records := rbac.NewSnapshot(rbac.Rules{On: true, Changes: 1}, nil, nil, nil)
	cutOff := serverWith(func(g *auth.Authorizer) { g.Install(records, now.Mono()) })
	if code, _ := request(cutOff, "/metrics"); code != http.StatusUnauthorized {
		t.Errorf("with current permissions, a caller without credentials gets %d", code)
	}
	now.Advance(time.Minute)
	restarted := serverWith(func(g *auth.Authorizer) { g.InstallRoot(records) })
	for name, s := range map[string]*Server{"cut off": cutOff, "restarted": restarted} {
		code, text := request(s, "/metrics")
		if code != http.StatusOK || !strings.Contains(text, "\nalmanac_ranges_without_leader 1\n") ||
			!strings.Contains(text, "\n"+`almanac_oracle_phase{phase="issuing"} 0`) ||
			strings.Count(text, "# TYPE") > len(healthMetrics) {
			t.Errorf("%s: status %d\n%s", name, code, text)
		}
		if code, _ := request(s, "/debug/pprof/"); code != http.StatusServiceUnavailable {
			t.Errorf("%s: the profiles have the status %d", name, code)
		}
	}
}
