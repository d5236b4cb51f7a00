package admin

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/oracleclient"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/relay"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

var _ Member = struct {
	*store.Store
	*oracleclient.Fetcher
	*events.Surveys
	*watch.Hub
	*relay.Relay
	scrubber
	catchUp
}{}

type scrubber interface{ LastScrub() int64 }

type catchUp interface{ CaughtUp(context.Context) error }

const wallMS = 1_763_683_200_000

// cluster is a member whose replicas and oracle the test controls.
type cluster struct {
	clock    *clock.Manual
	replicas []*replica.Visible
	anchorMS int64
	anchorAt clock.Mono
	fetch    func(done func(base.Timestamp, error)) // nil: answers at once
	backlogs []events.Backlog
	reads    store.Reads
	readable error
	caughtUp error
}

func newCluster(replicas ...*replica.Visible) *cluster {
	return &cluster{clock: clock.NewManual(wallMS), replicas: replicas, backlogs: []events.Backlog{{}}}
}

func (c *cluster) Clock() clock.Clock           { return c.clock }
func (c *cluster) Replicas() []*replica.Visible { return c.replicas }
func (c *cluster) WatchStats() watch.Stats      { return watch.Stats{} }
func (c *cluster) Reads() store.Reads           { return c.reads }

func (c *cluster) Level() uint32 { return command.MinLevel }

func (c *cluster) LevelKnown() bool { return true }

func (c *cluster) Damaged() []base.RangeID { return []base.RangeID{7} }

func (c *cluster) Stalled() error { return nil }

func (c *cluster) DiskHealth() allocator.DiskHealth { return allocator.DiskHealth{DelayMS: 2500} }
func (c *cluster) Detours() []relay.Detour          { return []relay.Detour{{Peer: 2, Via: 3}} }
func (c *cluster) DeadNodes() (int, bool)           { return 1, true }

func (c *cluster) LastScrub() int64 { return wallMS / 1000 }

func (c *cluster) LastBackup() (catalogue.LastBackup, bool) { return catalogue.LastBackup{}, true }
func (c *cluster) StateBytes() (uint64, error)              { return 40, nil }

// OpenEvents has two for each range.
func (c *cluster) OpenEvents(_ base.RangeID, fn func(store.OpenEvent) bool) error {
	for more, n := true, 0; more && n < 2; n++ {
		more = fn(store.OpenEvent{})
	}
	return nil
}

func (c *cluster) CaughtUp(context.Context) error { return c.caughtUp }

func (c *cluster) Readable(context.Context, *base.RangeDescriptor) error { return c.readable }

func (c *cluster) Backlogs(context.Context, int) (uint64, []events.Backlog) { return 7, c.backlogs }

func (c *cluster) OracleAnchor() (int64, clock.Mono, bool) {
	return c.anchorMS, c.anchorAt, c.anchorMS != 0
}

func (c *cluster) OracleTime() int64 { return c.anchorMS }

func (c *cluster) FetchTimestamps(_ int, done func(base.Timestamp, error)) {
	if c.fetch != nil {
		c.fetch(done)
		return
	}
	done(base.TimestampAt(wallMS), nil)
}

// replicaOf returns a replica of a range as it looks at a follower.
func replicaOf(r base.RangeID, leader base.NodeID) *replica.Visible {
	return &replica.Visible{Descriptor: &base.RangeDescriptor{Range: r}, Leader: leader}
}

// get asks a server for a path.
func get(t *testing.T, s *Server, path string) (int, string) {
	t.Helper()
	w := httptest.NewRecorder()
	s.Handler().ServeHTTP(w, httptest.NewRequest("GET", path, nil))
	return w.Code, w.Body.String()
}

func TestHealth(t *testing.T) {
	var failed error
	s := New(Options{Failed: func() error { return failed }})
	if code, body := get(t, s, "/healthz"); code != 200 || body != "ok\n" {
		t.Errorf("a node that waits to be formed: %d %q", code, body)
	}
	s.SetMember(newCluster(replicaOf(base.SystemRange, 0)))
	if code, body := get(t, s, "/healthz"); code != 200 || body != "ok\n" {
		t.Errorf("a member without a leader is alive: %d %q", code, body)
	}
	s.SetStopping()
	if code, _ := get(t, s, "/healthz"); code != 200 {
		t.Errorf("a node that shuts down is alive: %d", code)
	}
	failed = fmt.Errorf("range 3: %w", fault.New(fault.Corrupt, "file 7 is damaged").WithRemedy("replace the disk"))
	const want = "the node has failed and must be restarted: range 3: file 7 is damaged; replace the disk\n"
	if code, body := get(t, s, "/healthz"); code != 503 || body != want {
		t.Errorf("a failed node: %d %q", code, body)
	}
}

func TestReady(t *testing.T) {
	unavailable := func(done func(base.Timestamp, error)) {
		done(0, fault.New(fault.Unavailable, "no quorum").WithRemedy("start more nodes"))
	}
	many := newCluster(replicaOf(1, 1))
	for r := base.RangeID(2); r < 2000; r++ {
		many.replicas = append(many.replicas, replicaOf(r, 0))
	}
	noOracle := newCluster(replicaOf(1, 0), replicaOf(2, 0))
	noOracle.fetch = unavailable
	for _, tt := range []struct {
		name   string
		member *cluster
		failed error
		stop   bool
		want   string // empty: ready
	}{
		{name: "uninitialised",
			want: "this node has not joined a cluster yet; create one with: almanac init --endpoints 10.0.0.1:7400"},
		{name: "ready", member: newCluster(replicaOf(1, 2), replicaOf(2, 1))},
		{name: "holds nothing", member: newCluster()},
		{name: "system range", member: newCluster(replicaOf(1, 0), replicaOf(2, 1)),
			want: "the system range has no known leader; a majority of its nodes must be up and able to reach " +
				"each other"},
		{name: "one data range", member: newCluster(replicaOf(1, 2), replicaOf(5, 0))},
		{name: "many data ranges", member: many},
		{name: "all at once", member: noOracle,
			want: "the system range has no known leader; a majority of its nodes must be up and able to reach each " +
				"other\n" +
				"the timestamp oracle is unavailable: no quorum; start more nodes"},
		{name: "oracle alone", member: &cluster{fetch: unavailable},
			want: "the timestamp oracle is unavailable: no quorum; start more nodes"},
		{name: "failed", member: newCluster(), failed: errors.New("disk gone"),
			want: "the node has failed and must be restarted: disk gone"},
		{name: "shutting down", member: newCluster(), stop: true, want: "the node is shutting down"},
	} {
		s := New(Options{Address: func() string { return "10.0.0.1:7400" }, Failed: func() error { return tt.failed }})
		if tt.member != nil {
			s.SetMember(tt.member)
		}
		if tt.stop {
			s.SetStopping()
		}
		if is, err := s.Checks().Check(t.Context(), &healthpb.HealthCheckRequest{}); err != nil ||
			(is.Status == healthpb.HealthCheckResponse_SERVING) != (tt.want == "") {
			t.Errorf("%s: gRPC's health check says %v, %v", tt.name, is, err)
		}
		wantCode, want := http.StatusServiceUnavailable, tt.want
		if want == "" {
			wantCode, want = http.StatusOK, "ok"
		}
		if code, body := get(t, s, "/readyz"); code != wantCode || body != want+"\n" {
			t.Errorf("%s: got %d %q, want %d %q", tt.name, code, body, wantCode, want)
		}
	}
}

// A readiness check must return even if the oracle never responds, and a late response must not
// block.
func TestReadyWithUnresponsiveOracle(t *testing.T) {
	var late func(base.Timestamp, error)
	m := newCluster()
	ctx, cancel := context.WithCancel(context.Background())
	m.fetch = func(done func(base.Timestamp, error)) { late = done; cancel() }
	s := New(Options{})
	s.SetMember(m)
	w := httptest.NewRecorder()
	s.Handler().ServeHTTP(w, httptest.NewRequest("GET", "/readyz", nil).WithContext(ctx))
	if want := "the timestamp oracle is unavailable: it did not respond within 1s\n"; w.Code != 503 ||
		w.Body.String() != want {
		t.Errorf("got %d %q, want %q", w.Code, w.Body, want)
	}
	late(1, nil)
}

func TestRoutes(t *testing.T) {
	s := New(Options{Version: "v1.2.3"})
	for _, tt := range []struct {
		method, path string
		code         int
		body         string
	}{
		{"GET", "/", 200, "almanac v1.2.3\n\n/healthz\n/readyz\n/metrics\n"},
		{"GET", "/metrics", 200, `almanac_node_info{version="v1.2.3"} 1`},
		{"GET", "/nothing", 404, ""},
		{"POST", "/healthz", 405, ""},
		{"POST", "/metrics", 405, ""},
		{"HEAD", "/readyz", 503, ""},
	} {
		w := httptest.NewRecorder()
		s.Handler().ServeHTTP(w, httptest.NewRequest(tt.method, tt.path, nil))
		if w.Code != tt.code || !strings.Contains(w.Body.String(), tt.body) {
			t.Errorf("%s %s: %d %q", tt.method, tt.path, w.Code, w.Body)
		}
	}
}

// Browsers get a page at /, and other programs the list of paths.
func TestBrowsersGetPages(t *testing.T) {
	pages := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, "page ", r.URL.Path) })
	const browser = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"
	for _, tt := range []struct {
		pages        http.Handler
		path, accept string
		body         string
	}{
		{pages, "/", browser, "page /"},
		{pages, "/ui/topics", "*/*", "page /ui/topics"},
		{pages, "/", "*/*", "almanac v1\n\n/healthz\n"},
		{pages, "/", "", "almanac v1\n\n/healthz\n"},
		{pages, "/healthz", browser, "ok\n"},
		{nil, "/", browser, "almanac v1\n\n/healthz\n"},
		{nil, "/ui/topics", browser, "404"},
	} {
		r := httptest.NewRequest("GET", tt.path, nil)
		r.Header.Set("Accept", tt.accept)
		w := httptest.NewRecorder()
		New(Options{Version: "v1", Pages: tt.pages}).Handler().ServeHTTP(w, r)
		if !strings.HasPrefix(w.Body.String(), tt.body) {
			t.Errorf("%s for %q, pages: %t: %q, want %q", tt.path, tt.accept, tt.pages != nil, w.Body, tt.body)
		}
	}
}

func TestServerIsBounded(t *testing.T) {
	h := New(Options{}).HTTPServer()
	for name, d := range map[string]time.Duration{
		"ReadHeaderTimeout": h.ReadHeaderTimeout, "ReadTimeout": h.ReadTimeout,
		"WriteTimeout": h.WriteTimeout,
	} {
		if d <= 0 || d > time.Minute {
			t.Errorf("%s is %v", name, d)
		}
	}
	if h.IdleTimeout <= 10*time.Minute {
		t.Errorf("IdleTimeout is %v, but load balancers reuse a connection for 10 minutes", h.IdleTimeout)
	}
	if h.MaxHeaderBytes <= 0 || h.MaxHeaderBytes > 64<<10 {
		t.Errorf("MaxHeaderBytes is %d", h.MaxHeaderBytes)
	}
}

func TestOracleNow(t *testing.T) {
	m := newCluster()
	if now := oracleNow(m); now != wallMS*time.Millisecond {
		t.Errorf("without an anchor: %v", now)
	}
	m.anchorMS, m.anchorAt = 5000, m.clock.Mono()
	m.clock.Advance(1500*time.Millisecond + 300*time.Microsecond)
	m.clock.StepWall(time.Hour)
	if now := oracleNow(m); now != 6500*time.Millisecond+300*time.Microsecond {
		t.Errorf("1.5003 s after an anchor at 5 s: %v", now)
	}
}

// leading returns the replica of the system range at its leader, with an oracle that issues
// timestamps.
func leading() *replica.Visible {
	v := replicaOf(base.SystemRange, 1)
	v.IsLeader, v.Serving = true, true
	v.Oracle = &oracle.Status{
		Phase: oracle.Issuing, Ahead: 20 * time.Millisecond,
		Clocks: []oracle.VoterClock{
			{Node: 1, Known: true, Ahead: -5 * time.Millisecond},
			{Node: 2, Known: true, Ahead: 2 * time.Second, Outside: true},
			{Node: 3},
		},
		Counted: oracle.Counters{
			Issued: 11, Rounds: 12, RoundsFailed: 13, Steps: 14, SteppedBy: 15 * time.Second,
			Continued: 16, Transfers: 17, BoundRetries: 18, BoundStalls: 19,
		},
	}
	return v
}
