package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

const (
	// oracleTimeout is how long a readiness check waits for a timestamp from the oracle.
	oracleTimeout = time.Second
	// readTimeout is how long a readiness check waits for a read that another node must serve.
	readTimeout = time.Second
	// catchUpTimeout is how long one readiness check compares this node's replicas with the others.
	catchUpTimeout = 2 * time.Second
)

// index serves the dashboard to browsers, and a plain list of paths to other clients.
func (s *Server) index(w http.ResponseWriter, r *http.Request) {
	if s.opts.Pages != nil && strings.Contains(r.Header.Get("Accept"), "text/html") {
		s.opts.Pages.ServeHTTP(w, r)
		return
	}
	paths := []string{"/healthz", "/readyz", "/metrics", "/debug/pprof/"}
	if s.api.Load() != nil {
		paths = append(paths, "/v1/kv/default/", "/v1/overview")
	}
	writeText(w, http.StatusOK, append([]string{"almanac " + s.opts.Version, ""}, paths...)...)
}

// healthz is the liveness check. It responds with 200 unless the node has failed.
func (s *Server) healthz(w http.ResponseWriter, _ *http.Request) {
	if err := s.opts.Failed(); err != nil {
		writeText(w, http.StatusServiceUnavailable, failureMessage(err))
		return
	}
	lines := []string{"ok"}
	if c := s.disk(); c.LowDisk() {
		lines = append(lines, fmt.Sprintf("the disk of the data directory has %d MiB left and must keep %d MiB in "+
			"reserve; ranges led by this node reject new data until space is freed",
			c.DiskFree>>20, c.Reserve()>>20))
	}
	writeText(w, http.StatusOK, lines...)
}

// disk returns the capacity of the data directory's disk, or zeros if it is unknown.
func (s *Server) disk() (c allocator.Capacity) {
	if s.opts.Disk != nil {
		c.DiskTotal, c.DiskFree = s.opts.Disk()
	}
	return c
}

// readyz is the readiness check. It responds with 200 if requests to this node can succeed. With
// the parameter caught-up, the node must also have caught up since it started.
func (s *Server) readyz(w http.ResponseWriter, r *http.Request) {
	reasons := s.notReadyReasons(r.Context())
	if len(reasons) == 0 && r.URL.Query().Has("caught-up") {
		ctx, cancel := context.WithTimeout(r.Context(), catchUpTimeout)
		defer cancel()
		if err := s.joined().CaughtUp(ctx); err != nil {
			reasons = []string{"this node has not caught up since it started: " + explain(err)}
		}
	}
	if len(reasons) > 0 {
		writeText(w, http.StatusServiceUnavailable, reasons...)
		return
	}
	writeText(w, http.StatusOK, "ok")
}

// healthPaths are the checks that need no credentials.
var healthPaths = []string{"/healthz", "/readyz", "/health", "/health/deep", "/health/ready"}

// cronosHealth is healthz in CronosDB's format.
func (s *Server) cronosHealth(w http.ResponseWriter, r *http.Request) {
	if s.opts.Failed() != nil {
		s.healthz(w, r)
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	fmt.Fprint(w, "OK")
}

// cronosReadiness returns readyz in CronosDB's format, whose paths differ in their two statuses.
func (s *Server) cronosReadiness(ready, notReady string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		status, reasons := ready, s.notReadyReasons(r.Context())
		if len(reasons) > 0 {
			status = notReady
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		// This fails only if the client has disconnected.
		_ = json.NewEncoder(w).Encode(map[string]any{
			"status": status, "healthy": len(reasons) == 0, "reason": strings.Join(reasons, "; "),
		})
	}
}

// notReadyReasons returns one message for each reason why the node is not ready, or none if it is
// ready.
func (s *Server) notReadyReasons(ctx context.Context) []string {
	if err := s.opts.Failed(); err != nil {
		return []string{failureMessage(err)}
	}
	if s.stopping.Load() {
		return []string{"the node is shutting down"}
	}
	m := s.joined()
	if m == nil {
		if reason := s.waiting.Load(); reason != nil {
			return []string{explain(reason)}
		}
		return []string{
			"this node has not joined a cluster yet; create one with: almanac init --endpoints " + s.opts.Address(),
		}
	}
	if err := m.Stalled(); err != nil {
		return []string{explain(err)}
	}
	reasons := leaderlessReasons(m.Replicas())
	err := checkOracle(ctx, m)
	if fault.KindOf(err) == fault.NotLeader { // an idle node has only now learned of the new leader
		err = checkOracle(ctx, m)
	}
	if err != nil {
		reasons = append(reasons, "the timestamp oracle is unavailable: "+explain(err))
	}
	return append(reasons, laggingReasons(ctx, m)...)
}

// laggingReasons returns a message if this node lags too far behind to serve reads. A lagging
// replica is not enough to make the node unready, because the node can forward reads to other
// replicas. laggingReasons therefore sends a test read to one lagging range, and returns a message
// only if that read fails.
func laggingReasons(ctx context.Context, m Member) []string {
	n, last := 0, (*replica.Visible)(nil)
	all := m.Replicas()
	for _, v := range all {
		if v.Behind() && v.Leader != 0 {
			n, last = n+1, v
		}
	}
	if n == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	if err := m.Readable(ctx, last.Descriptor); err != nil {
		return []string{
			fmt.Sprintf("replicas on this node are far behind (%d of %d), and forwarding a read to another node "+
				"failed: %s", n, len(all), explain(err)),
		}
	}
	return nil
}

// leaderlessReasons returns a message if this node's replica of the system range knows no leader. A
// data range without a leader does not count, because no other node could serve it either.
func leaderlessReasons(replicas []*replica.Visible) []string {
	for _, v := range replicas {
		if v.Descriptor.Range == base.SystemRange && v.Leader == 0 {
			return []string{
				"the system range has no known leader; a majority of its nodes must be up and able to reach each other",
			}
		}
	}
	return nil
}

// checkOracle tests the oracle by fetching one timestamp. Concurrent fetches share one request.
func checkOracle(ctx context.Context, m Member) error {
	ctx, cancel := context.WithTimeout(ctx, oracleTimeout)
	defer cancel()
	result := make(chan error, 1)
	m.FetchTimestamps(1, func(_ base.Timestamp, err error) { result <- err })
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return fault.New(fault.Deadline, "it did not respond within %v", oracleTimeout)
	}
}

// failureMessage returns the health check message for a node that has failed with err.
func failureMessage(err error) string {
	return "the node has failed and must be restarted: " + explain(err)
}

// explain returns the text of an error with its remedy.
func explain(err error) string {
	if f := fault.As(err); f.Remedy != "" {
		return err.Error() + "; " + f.Remedy
	}
	return err.Error()
}

// writeText writes a plain-text response that consists of the given lines.
func writeText(w http.ResponseWriter, code int, lines ...string) {
	h := w.Header()
	h.Set("Content-Type", "text/plain; charset=utf-8")
	h.Set("Cache-Control", "no-store")
	h.Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(code)
	_, _ = fmt.Fprintln(w, strings.Join(lines, "\n")) // fails only if the client has disconnected
}
