package admin

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/spans"
)

// maxSlowLines is the number of slow requests that a node logs within any second.
const maxSlowLines = 10

// longPolls are the methods that wait by design.
var longPolls = []string{
	almanacv1.Events_Receive_FullMethodName, almanacv1.Events_ReceiveAny_FullMethodName,
	almanacv1.Records_Await_FullMethodName, almanacv1.Records_AwaitAll_FullMethodName,
	almanacv1.Cluster_Merge_FullMethodName,
	"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign",
}

// slowLog limits the rate of the slow request log.
type slowLog struct {
	mu      sync.Mutex
	times   [maxSlowLines]time.Time // of the last lines, as a ring
	oldest  int
	omitted int // requests since the last line that were not logged
}

// admit reports whether a line may be written, and how many were omitted before it.
func (l *slowLog) admit(now time.Time) (omitted int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.Sub(l.times[l.oldest]) < time.Second {
		l.omitted++
		return 0, false
	}
	l.times[l.oldest], l.oldest = now, (l.oldest+1)%maxSlowLines
	omitted, l.omitted = l.omitted, 0
	return omitted, true
}

// logSlow logs and counts a call that took longer than Options.SlowRequest.
func (s *Server) logSlow(ctx context.Context, c *call, code codes.Code, took time.Duration) {
	method := c.service + "/" + c.method
	if c.service == healthService || slices.Contains(longPolls, "/"+method) {
		return
	}
	s.metrics.counters[slowRequests].WithLabelValues().Inc()
	omitted, ok := s.slow.admit(time.Now())
	if !ok {
		return
	}
	fields := []any{"method", method, "duration", took.Round(time.Microsecond).String(), "status", codeName(code)}
	if user := s.userOf(ctx); user != "" {
		fields = append(fields, "user", user)
	}
	if c.traceparent == "" {
		c.traceparent = traceparentOf(ctx)
	}
	if t := spans.Parse(c.traceparent); t.IsValid() {
		fields = append(fields, "trace_id", t.TraceID().String())
	}
	if omitted > 0 {
		fields = append(fields, "omitted", omitted)
	}
	s.opts.Logger.Warn("slow request", fields...)
}
