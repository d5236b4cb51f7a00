// Package admin serves a node's health checks, readiness checks and metrics over HTTP, and forwards
// API requests to the HTTP API's handler. Its interceptors also trace client calls, and log the
// slow ones.
//
// The package defines all metrics, which are of two kinds. Some metrics are updated as things
// happen, by gRPC interceptors and by listeners on the node. The other metrics are read from the
// replicas on each scrape. Package node supplies everything that this package reads.
package admin

import (
	"cmp"
	"context"
	"log/slog"
	"net/http"
	"net/http/pprof"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Options are the settings of a Server. The function fields may be called concurrently and must
// return quickly. If a function field is nil, the metrics that depend on it are omitted.
type Options struct {
	Version string
	Logger  *slog.Logger // nil discards the log
	// Address returns the address that the node advertises to clients. Error messages use it when
	// they suggest a command to run.
	Address func() string
	// Failed returns the error that made the node fail, or nil if it has not failed.
	Failed func() error
	// Memory is the memory budget of the process in bytes. 0 means no limit.
	Memory int64
	// Parts returns how the memory budget is divided among the components of the node.
	Parts func() []MemoryPart
	// Disk returns the total size and the free space, in bytes, of the file system that holds the
	// data directory.
	Disk func() (size, free uint64)
	// Pages serves the web dashboard at / and under /ui/. It is nil if there is no dashboard.
	Pages http.Handler
	// Groups is the maximum number of consumer groups that get their own metric series.
	Groups int
	// LogDropped returns the number of dropped log lines.
	LogDropped func() uint64
	// AuditLost returns the number of lines that could not be written to the audit log.
	AuditLost func() uint64
	// CertificateExpiry returns when the node's certificate expires, or the zero time if the node
	// has no certificate.
	CertificateExpiry func() time.Time
	// ClockError returns how far the node's wall clock is ahead, or 0 if its offset is tolerable.
	ClockError func() time.Duration
	// SlowRequest is the duration above which a call is logged. 0 turns that log off.
	SlowRequest time.Duration
}

// MemoryPart is one component's share of the memory budget, in bytes.
type MemoryPart struct {
	Name    string
	Budget  int64
	Used    int64
	Counted bool // whether usage is measured; if not, Used is meaningless
}

// Server serves health checks and metrics. It is safe for concurrent use.
type Server struct {
	opts       Options
	member     atomic.Value                    // holds a Member once the node has joined a cluster
	api        atomic.Pointer[http.Handler]    // nil until SetAPI
	hold       atomic.Pointer[<-chan struct{}] // nil until HoldAPI
	authorizer atomic.Pointer[auth.Authorizer] // nil until SetAuthorizer
	withheld   atomic.Bool                     // set by RequireAuthorizer
	tracing    atomic.Pointer[tracing]         // nil until SetTracer
	slow       slowLog
	stopping   atomic.Bool
	waiting    atomic.Pointer[fault.Error] // see SetWaiting
	registry   *prometheus.Registry
	metrics    *metrics
	history    *history
	groups     groupHours
	http       *http.Server
}

// idleTimeout exceeds those of common load balancers, of which Google Cloud's 10 minutes is the
// longest. If the node closed a connection first, a request on its way would fail with status 502.
const idleTimeout = 11 * time.Minute

// New returns a server for a node that has not joined a cluster yet.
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
		healthState{s},
		state{s},
	)
	s.http = &http.Server{
		Handler:           s.withTime(limitReserve(s.requireUserCertificate(s.withAPI(s.checkHost(s.routes()))))),
		ConnContext:       withPeer,
		ReadHeaderTimeout: 5 * time.Second,
		ReadTimeout:       10 * time.Second,
		WriteTimeout:      30 * time.Second,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    16 << 10,
		ErrorLog:          slog.NewLogLogger(o.Logger.Handler(), slog.LevelDebug),
	}
	return s
}

// SetMember records that the node has joined its cluster. Until then, the node is not ready.
func (s *Server) SetMember(m Member) { s.member.Store(m) }

// SetAPI sets the handler for client requests under /v1/ and /almanac.v1.*, replacing any previous
// handler.
func (s *Server) SetAPI(h http.Handler) { s.api.Store(&h) }

// HoldAPI makes client requests wait until the channel is closed, unless SetAPI has been called.
func (s *Server) HoldAPI(until <-chan struct{}) { s.hold.Store(&until) }

// awaitAPI returns the handler for client requests, or nil if there is none.
func (s *Server) awaitAPI(ctx context.Context) *http.Handler {
	if until := s.hold.Load(); until != nil && s.api.Load() == nil {
		select {
		case <-*until:
		case <-ctx.Done():
		}
	}
	return s.api.Load()
}

// SetAuthorizer sets the authorizer that controls access to metrics and profiles. By default,
// metrics and profiles are open to all callers until an authorizer is set. See RequireAuthorizer
// for how to prevent that.
func (s *Server) SetAuthorizer(g *auth.Authorizer) { s.authorizer.Store(g) }

// RequireAuthorizer makes the server reject requests for metrics and profiles until SetAuthorizer
// is called. A node calls RequireAuthorizer at startup if its cluster has access control enabled.
func (s *Server) RequireAuthorizer() { s.withheld.Store(true) }

// AccessControlEnabled reports whether the server checks permissions on each request.
func (s *Server) AccessControlEnabled() bool {
	g := s.authorizer.Load()
	return g != nil && !g.Open()
}

// requireGrant wraps the handler `next`, so that it serves only callers with the given permission.
// If the node cannot confirm the caller's permissions, the handler `public` responds instead,
// unless it is nil.
func (s *Server) requireGrant(need rbac.Grant, next, public http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch g := s.authorizer.Load(); {
		case g != nil:
			ctx := auth.WithHeader(r.Context(), r.Header)
			if err := g.Authorize(ctx, r.URL.Path, auth.Always(need), nil); err != nil {
				if public != nil && fault.KindOf(err) == fault.Unavailable {
					public.ServeHTTP(w, r)
				} else {
					writeText(w, deniedStatus(err), explain(err))
				}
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

// deniedStatus returns the HTTP status for an error from the authorizer.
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

// SetStopping marks the node as shutting down. From then on, the node reports that it is healthy
// but not ready, so that load balancers stop sending it requests.
func (s *Server) SetStopping() { s.stopping.Store(true) }

// SetWaiting gives the reason why a node that belongs to a cluster has not started as a member yet.
func (s *Server) SetWaiting(reason *fault.Error) { s.waiting.Store(reason) }

// Metrics returns the source of all metrics.
func (s *Server) Metrics() prometheus.Gatherer { return s.registry }

// Handler returns the handler for all paths.
func (s *Server) Handler() http.Handler { return s.http.Handler }

// HTTPServer returns the HTTP server. Its timeouts and header size limit protect against slow or
// abusive clients. Every call returns the same server, which the caller must run and close.
func (s *Server) HTTPServer() *http.Server { return s.http }

func (s *Server) routes() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", s.index)
	if s.opts.Pages != nil {
		mux.Handle("/ui/", s.opts.Pages)
	}
	mux.HandleFunc("GET /healthz", s.healthz)
	mux.HandleFunc("GET /readyz", s.readyz)
	mux.HandleFunc("GET /health", s.cronosHealth)
	mux.HandleFunc("GET /health/deep", s.cronosReadiness("healthy", "unhealthy"))
	mux.HandleFunc("GET /health/ready", s.cronosReadiness("ready", "not_ready"))
	for path, profile := range map[string]http.HandlerFunc{
		"": pprof.Index, "profile": pprof.Profile, "trace": pprof.Trace,
	} {
		// Profiles can reveal user data, so they require the admin permission.
		mux.Handle("GET /debug/pprof/"+path, s.requireGrant(rbac.OnCluster(rbac.Admin), profile, nil))
	}
	// A node without a quorum cannot confirm permissions, and that is when the alerts must fire.
	public := prometheus.NewRegistry()
	public.MustRegister(healthState{s})
	mux.Handle("GET /metrics",
		s.requireGrant(rbac.OnCluster(rbac.View), s.metricsHandler(s.registry), s.metricsHandler(public)))
	return mux
}

func (s *Server) metricsHandler(of prometheus.Gatherer) http.Handler {
	return promhttp.HandlerFor(of, promhttp.HandlerOpts{
		ErrorLog:            slog.NewLogLogger(s.opts.Logger.Handler(), slog.LevelWarn),
		ErrorHandling:       promhttp.ContinueOnError,
		MaxRequestsInFlight: 4,
		Timeout:             20 * time.Second,
	})
}

// withAPI routes API requests to the handler set by SetAPI. It passes all other requests to the
// handler `next`.
func (s *Server) withAPI(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !isAPI(r) {
			next.ServeHTTP(w, r)
			return
		}
		api := s.awaitAPI(r.Context())
		if api == nil {
			reject(w, r, http.StatusServiceUnavailable, fault.New(fault.Unavailable,
				"this node does not serve the API over HTTP: it is still starting, or was started with "+
					"--http-api=false").WithRemedy("use another node, or retry once this one is ready"))
			return
		}
		(*api).ServeHTTP(w, r)
	})
}

// joined returns the Member set by SetMember, or nil if the node has not joined a cluster yet.
func (s *Server) joined() Member {
	m, _ := s.member.Load().(Member)
	return m
}

// oracleNow estimates the timestamp oracle's current time, as a duration since the Unix epoch. It
// takes the last timestamp from the oracle and adds the monotonic time that has passed since it
// arrived. The timestamp is rounded down, so the estimate is never ahead of the oracle. If no
// timestamp has arrived yet, oracleNow uses the wall clock.
func oracleNow(m Member) time.Duration {
	if ms, at, ok := m.OracleAnchor(); ok {
		return time.Duration(ms)*time.Millisecond + m.Clock().Mono().Sub(at)
	}
	return time.Duration(m.Clock().WallMS()) * time.Millisecond
}
