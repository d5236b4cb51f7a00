// Package admin serves a node's health, readiness and metrics over HTTP, and passes requests for
// the API on. It defines all metrics. Interceptors for gRPC servers and listeners for the node
// count what happens. Other values are read from the replicas when somebody asks for the metrics.
// Package node passes in everything that this package reads.
package admin

import (
	"cmp"
	"log/slog"
	"net/http"
	"net/http/pprof"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Options are the settings of a Server. Several requests may call the functions at the same
// time, and the functions must return soon. If a function is nil, its metrics are left out.
type Options struct {
	Version string
	Logger  *slog.Logger // default: no log
	// Address returns the client address that the node advertises. Remedies mention it.
	Address func() string
	// Failed returns why the node has failed, or nil.
	Failed func() error
	// Memory is the memory budget of the process in bytes. 0 means no limit.
	Memory int64
	// Parts returns the shares of the memory budget.
	Parts func() []MemoryPart
	// Disk returns the size and the free space of the file system with the data directory, in
	// bytes.
	Disk func() (size, free uint64)
	// Pages shows the cluster to people, at / and below /ui/. nil if there are no pages.
	Pages http.Handler
	// Groups is for how many groups there are metrics of their own.
	Groups int
	// LogDropped returns the number of dropped log lines.
	LogDropped func() uint64
	// AuditLost returns the number of lines that the audit has lost.
	AuditLost func() uint64
	// CertificateEnds returns when the node's certificate ends; the zero time if the node has none.
	CertificateEnds func() time.Time
	// StoreBytes returns the size of the state store on disk.
	StoreBytes func() uint64
}

// MemoryPart is a share of the memory budget, in bytes.
type MemoryPart struct {
	Name    string
	Budget  int64
	Used    int64
	Counted bool // Used is measured
}

// Server answers health checks and serves metrics. It is safe for concurrent use.
type Server struct {
	opts       Options
	member     atomic.Value                    // a Member; nothing until the node belongs to a cluster
	api        atomic.Pointer[http.Handler]    // nil until SetAPI
	authorizer atomic.Pointer[auth.Authorizer] // nil until SetAuthorizer
	withheld   atomic.Bool                     // see Withhold
	stopping   atomic.Bool
	registry   *prometheus.Registry
	metrics    *metrics
	history    *history
	groups     groupHours
	http       *http.Server
}

// New returns a server for a node that belongs to no cluster yet.
func New(o Options) *Server {
	o.Logger = cmp.Or(o.Logger, slog.New(slog.DiscardHandler))
	if o.Address == nil {
		o.Address = func() string { return "" }
	}
	if o.Failed == nil {
		o.Failed = func() error { return nil }
	}
	s := &Server{
		opts:     o,
		registry: prometheus.NewRegistry(),
		history:  newHistory(),
		groups:   groupHours{byName: make(map[groupName]*groupHour)},
	}
	s.metrics = newMetrics(s.registry)
	s.registry.MustRegister(
		collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
		state{s},
	)
	s.http = &http.Server{
		Handler:           s.requireUserCertificate(s.withAPI(s.routes())),
		ConnContext:       withPeer,
		ReadHeaderTimeout: 5 * time.Second,
		ReadTimeout:       10 * time.Second,
		WriteTimeout:      30 * time.Second,
		IdleTimeout:       time.Minute,
		MaxHeaderBytes:    16 << 10,
		ErrorLog:          slog.NewLogLogger(o.Logger.Handler(), slog.LevelDebug),
	}
	return s
}

// SetMember says that the node has joined its cluster. Before that it is not ready.
func (s *Server) SetMember(m Member) { s.member.Store(m) }

// SetAPI says who answers clients of the database, at /v1/ and /almanac.v1.*. It replaces the
// handler that was set before.
func (s *Server) SetAPI(h http.Handler) { s.api.Store(&h) }

// SetAuthorizer says who decides who may see metrics and profiles. Before, everybody may.
func (s *Server) SetAuthorizer(g *auth.Authorizer) { s.authorizer.Store(g) }

// Withhold rejects requests for metrics and profiles until SetAuthorizer. It is for a node that
// starts in a cluster with access control.
func (s *Server) Withhold() { s.withheld.Store(true) }

// Judges says whether rights are looked at.
func (s *Server) Judges() bool {
	g := s.authorizer.Load()
	return g != nil && !g.Open()
}

// requireGrant answers only callers who have a grant.
func (s *Server) requireGrant(need rbac.Grant, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch g := s.authorizer.Load(); {
		case g != nil:
			ctx := auth.WithHeader(r.Context(), r.Header)
			if err := g.Authorize(ctx, r.URL.Path, auth.Always(need), nil); err != nil {
				writeText(w, deniedStatus(err), explain(err))
				return
			}
			g.BeginAudit(ctx, r.URL.Path, []rbac.Grant{need}).End(nil, nil, nil)
		case s.withheld.Load():
			writeText(w, http.StatusServiceUnavailable, "this node is starting and cannot check credentials yet")
			return
		}
		next.ServeHTTP(w, r)
	})
}

// deniedStatus returns the HTTP status for an error of the guard.
func deniedStatus(err error) int {
	switch fault.KindOf(err) {
	case fault.Unauthenticated:
		return http.StatusUnauthorized
	case fault.Unavailable:
		return http.StatusServiceUnavailable
	default:
		return http.StatusForbidden
	}
}

// Stopping says that the node is shutting down. It is then alive but not ready, so that load
// balancers stop using it.
func (s *Server) Stopping() { s.stopping.Store(true) }

// Handler returns the handler for all paths.
func (s *Server) Handler() http.Handler { return s.http.Handler }

// HTTPServer returns the HTTP server, with limits against slow and greedy clients. It always
// returns the same one. The caller runs and closes it.
func (s *Server) HTTPServer() *http.Server { return s.http }

func (s *Server) routes() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", s.index)
	if s.opts.Pages != nil {
		mux.Handle("/ui/", s.opts.Pages)
	}
	mux.HandleFunc("GET /healthz", s.healthz)
	mux.HandleFunc("GET /readyz", s.readyz)
	for path, profile := range map[string]http.HandlerFunc{
		"": pprof.Index, "profile": pprof.Profile, "trace": pprof.Trace,
	} {
		mux.Handle("GET /debug/pprof/"+path, s.requireGrant(rbac.OnCluster(rbac.Admin), profile)) // they show users' data
	}
	mux.Handle("GET /metrics", s.requireGrant(rbac.OnCluster(rbac.View),
		promhttp.HandlerFor(s.registry, promhttp.HandlerOpts{
			ErrorLog:            slog.NewLogLogger(s.opts.Logger.Handler(), slog.LevelWarn),
			ErrorHandling:       promhttp.ContinueOnError,
			MaxRequestsInFlight: 4,
			Timeout:             20 * time.Second,
		})))
	return mux
}

// withAPI passes the requests of the database's clients to their handler, and others to next.
func (s *Server) withAPI(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		api := s.api.Load()
		switch {
		case !strings.HasPrefix(r.URL.Path, "/v1/") && !strings.HasPrefix(r.URL.Path, "/almanac.v1."):
			next.ServeHTTP(w, r)
		case api == nil:
			writeText(w, http.StatusServiceUnavailable,
				"this node does not serve the API over HTTP: it is starting, or runs with --http-api=false")
		default:
			(*api).ServeHTTP(w, r)
		}
	})
}

// joined returns the member, or nil before the node has joined.
func (s *Server) joined() Member {
	m, _ := s.member.Load().(Member)
	return m
}

// oracleNow estimates oracle time since 1970. It uses the last fetched timestamp plus monotonic
// time, or the wall clock if there was none. The result is never ahead of oracle time, because
// a timestamp is rounded down and counts as of its receipt.
func oracleNow(m Member) time.Duration {
	if ms, at, ok := m.OracleAnchor(); ok {
		return time.Duration(ms)*time.Millisecond + m.Clock().Mono().Sub(at)
	}
	return time.Duration(m.Clock().WallMS()) * time.Millisecond
}
