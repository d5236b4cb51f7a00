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
	oracleWait = time.Second
	// how long it waits for a read that another node must serve
	readWait = time.Second
	// how many ranges a reason names
	maxNamed = 10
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
	say(w, http.StatusOK, append([]string{"almanac " + s.opts.Version, ""}, paths...)...)
}

// healthz answers 200 as long as the process can serve at all.
func (s *Server) healthz(w http.ResponseWriter, _ *http.Request) {
	if err := s.opts.Failed(); err != nil {
		say(w, http.StatusServiceUnavailable, failure(err))
		return
	}
	lines := []string{"ok"}
	if c := s.disk(); c.Scarce() {
		lines = append(lines, fmt.Sprintf("the disk of the data directory has %d MiB left and keeps %d MiB in "+
			"reserve; the ranges led here take no new data until it has more",
			c.DiskFree>>20, c.Reserve()>>20))
	}
	say(w, http.StatusOK, lines...)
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
	if why := s.unready(r.Context()); len(why) > 0 {
		say(w, http.StatusServiceUnavailable, why...)
		return
	}
	say(w, http.StatusOK, "ok")
}

// unready returns the reasons why the node is not ready, as sentences. It returns none if it is
// ready.
func (s *Server) unready(ctx context.Context) []string {
	if err := s.opts.Failed(); err != nil {
		return []string{failure(err)}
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
	why := leaderless(m.Replicas())
	if err := oracleIssues(ctx, m); err != nil {
		why = append(why, "the oracle issues no timestamps: "+explain(err))
	}
	return append(why, behind(ctx, m)...)
}

// behind says whether this node is too far behind to be of use. A replica that lacks writes is no
// reason by itself, because the node passes reads on to others. It is one if such a read fails.
func behind(ctx context.Context, m Member) []string {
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
	ctx, cancel := context.WithTimeout(ctx, readWait)
	defer cancel()
	if err := m.Readable(ctx, last.Descriptor); err != nil {
		return []string{
			fmt.Sprintf("replicas on this node are far behind (%d of %d), and it cannot read from others in their "+
				"place: %s", n, len(all), explain(err)),
		}
	}
	return nil
}

// leaderless says which ranges have no known leader. If this node has no replica of the system
// range, the check of the oracle covers that range, because its leader runs the oracle.
func leaderless(replicas []*replica.Visible) (why []string) {
	var others []string
	for _, v := range replicas {
		switch {
		case v.Leader != 0:
		case v.Descriptor.Range == base.SystemRange:
			why = append(why,
				"the system range has no known leader; a majority of its nodes must be up and reach one another")
		default:
			others = append(others, fmt.Sprint(v.Descriptor.Range))
		}
	}
	switch n := len(others); {
	case n == 1:
		why = append(why, fmt.Sprintf("range %s has no known leader", others[0]))
	case n > maxNamed:
		why = append(why, fmt.Sprintf("%d ranges have no known leader, among them %s",
			n, strings.Join(others[:maxNamed], ", ")))
	case n > 1:
		why = append(why, fmt.Sprintf("ranges %s have no known leader", strings.Join(others, ", ")))
	}
	return why
}

// oracleIssues fetches a timestamp. Concurrent fetches share a request.
func oracleIssues(ctx context.Context, m Member) error {
	ctx, cancel := context.WithTimeout(ctx, oracleWait)
	defer cancel()
	answer := make(chan error, 1)
	m.FetchTimestamps(1, func(_ base.Timestamp, err error) { answer <- err })
	select {
	case err := <-answer:
		return err
	case <-ctx.Done():
		return fault.New(fault.Deadline, "it did not answer within %v", oracleWait)
	}
}

// failure says why the node has failed.
func failure(err error) string { return "the node has failed and must be restarted: " + explain(err) }

// explain returns the text of an error with its remedy.
func explain(err error) string {
	if f := fault.As(err); f.Remedy != "" {
		return err.Error() + "; " + f.Remedy
	}
	return err.Error()
}

// say answers with lines of plain text.
func say(w http.ResponseWriter, code int, lines ...string) {
	h := w.Header()
	h.Set("Content-Type", "text/plain; charset=utf-8")
	h.Set("Cache-Control", "no-store")
	h.Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(code)
	_, _ = fmt.Fprintln(w, strings.Join(lines, "\n")) // the client may be gone
}
