package admin

import (
	"context"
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
	// how long a readiness check waits for the oracle
	oracleTimeout = time.Second
	// how long it waits for a read that another node must serve
	readTimeout = time.Second
	// how many ranges a reason names
	maxListedRanges = 10
)

// index answers a browser with a page, and other programs with the list of paths.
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

// healthz answers 200 as long as the process can serve at all.
func (s *Server) healthz(w http.ResponseWriter, _ *http.Request) {
	if err := s.opts.Failed(); err != nil {
		writeText(w, http.StatusServiceUnavailable, failureMessage(err))
		return
	}
	lines := []string{"ok"}
	if c := s.disk(); c.Scarce() {
		lines = append(lines, fmt.Sprintf("the disk of the data directory has %d MiB left and keeps %d MiB in "+
			"reserve; the ranges led here take no new data until it has more",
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

// readyz answers 200 if requests to this node can succeed.
func (s *Server) readyz(w http.ResponseWriter, r *http.Request) {
	if reasons := s.notReadyReasons(r.Context()); len(reasons) > 0 {
		writeText(w, http.StatusServiceUnavailable, reasons...)
		return
	}
	writeText(w, http.StatusOK, "ok")
}

// notReadyReasons returns the reasons why the node is not ready, as sentences. It returns none if it is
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
		return []string{
			"this node belongs to no cluster yet; form one with: almanac init --endpoints " + s.opts.Address(),
		}
	}
	reasons := leaderlessReasons(m.Replicas())
	if err := checkOracle(ctx, m); err != nil {
		reasons = append(reasons, "the oracle issues no timestamps: "+explain(err))
	}
	return append(reasons, laggingReasons(ctx, m)...)
}

// laggingReasons says whether this node is too far behind to be of use. A replica that lacks writes is no
// reason by itself, because the node passes reads on to others. It is one if such a read fails.
func laggingReasons(ctx context.Context, m Member) []string {
	n, last := 0, (*replica.Visible)(nil)
	all := m.Replicas()
	for _, v := range all {
		if v.Behind() {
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
			fmt.Sprintf("replicas on this node are far behind (%d of %d), and it cannot read from others in their "+
				"place: %s", n, len(all), explain(err)),
		}
	}
	return nil
}

// leaderlessReasons says which ranges have no known leader. If this node has no replica of the system
// range, the check of the oracle covers that range, because its leader runs the oracle.
func leaderlessReasons(replicas []*replica.Visible) (reasons []string) {
	var others []string
	for _, v := range replicas {
		switch {
		case v.Leader != 0:
		case v.Descriptor.Range == base.SystemRange:
			reasons = append(reasons,
				"the system range has no known leader; a majority of its nodes must be up and reach one another")
		default:
			others = append(others, fmt.Sprint(v.Descriptor.Range))
		}
	}
	switch n := len(others); {
	case n == 1:
		reasons = append(reasons, fmt.Sprintf("range %s has no known leader", others[0]))
	case n > maxListedRanges:
		reasons = append(reasons, fmt.Sprintf("%d ranges have no known leader, among them %s",
			n, strings.Join(others[:maxListedRanges], ", ")))
	case n > 1:
		reasons = append(reasons, fmt.Sprintf("ranges %s have no known leader", strings.Join(others, ", ")))
	}
	return reasons
}

// checkOracle fetches a timestamp. Concurrent fetches share a request.
func checkOracle(ctx context.Context, m Member) error {
	ctx, cancel := context.WithTimeout(ctx, oracleTimeout)
	defer cancel()
	result := make(chan error, 1)
	m.FetchTimestamps(1, func(_ base.Timestamp, err error) { result <- err })
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return fault.New(fault.Deadline, "it did not answer within %v", oracleTimeout)
	}
}

// failureMessage says why the node has failed.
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

// writeText answers with lines of plain text.
func writeText(w http.ResponseWriter, code int, lines ...string) {
	h := w.Header()
	h.Set("Content-Type", "text/plain; charset=utf-8")
	h.Set("Cache-Control", "no-store")
	h.Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(code)
	_, _ = fmt.Fprintln(w, strings.Join(lines, "\n")) // the client may be gone
}
