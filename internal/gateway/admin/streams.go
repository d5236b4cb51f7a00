package admin

import (
	"cmp"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/admission"
)

// maxTimedCalls limits the number of calls on one stream that are timed concurrently. Calls beyond
// the limit are served but do not appear in the metrics.
const maxTimedCalls = 1 << 16

// countedStream wraps a gRPC stream, and records the number and duration of the calls on it. It
// needs a mutex, because gRPC allows one goroutine to send while another receives.
type countedStream struct {
	grpc.ServerStream
	server  *Server
	service string
	group   groupName // the subscription's consumer group; set before the first send

	mu    sync.Mutex
	calls map[uint64]call // calls awaiting a response, by client-chosen ID
}

// call describes a call while it waits for its response.
type call struct {
	service string
	method  string
	events  int         // number of events in an ack or a publish
	acks    []groupAcks // the acks of a commit on a KV stream
	begun   time.Time
	streams bool // the response is a stream over HTTP, which is neither traced nor logged as slow
	// traceparent identifies the call's span, or else the client's. It may be empty or malformed.
	traceparent string
	span        trace.Span // nil unless the call is sampled
}

// maxTraceparentBytes limits the text that a call keeps. Version 00 has 55 bytes.
const maxTraceparentBytes = 128

// RecvMsg implements grpc.ServerStream.
func (s *countedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	now := time.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	switch m := admission.Message(m).(type) {
	case *almanacv1.StreamRequest:
		for _, c := range m.GetCalls() {
			s.beginCall(c, now)
		}
	case *almanacv1.SubscribeRequest:
		if o := m.GetOpen(); o != nil && s.group.group == "" {
			s.group = groupName{o.GetTopic(), o.GetGroup()}
		}
		for _, a := range m.GetAcks().GetAcks() {
			s.begin(a.GetAckId(), call{service: s.service, method: "Ack", events: len(a.GetPositions()), begun: now})
		}
		for _, n := range m.GetNacks().GetNacks() {
			s.begin(n.GetAckId(), call{service: s.service, method: "Nack", events: len(n.GetPositions()), begun: now})
		}
	}
	return nil
}

// SendMsg implements grpc.ServerStream.
func (s *countedStream) SendMsg(m any) error {
	if err := s.ServerStream.SendMsg(m); err != nil {
		return err
	}
	switch m := admission.Message(m).(type) {
	case *almanacv1.StreamResponse:
		for _, r := range m.GetReplies() {
			if c := s.end(r.GetId(), r.GetError()); c.method == methodPublish {
				s.server.metrics.publish(c.events, r.GetPublish())
			} else if r.GetError() == nil {
				s.server.countCommitted(c.acks)
			}
		}
	case *almanacv1.SubscribeResponse:
		if d := m.GetDeliveries(); d != nil {
			s.server.CountDelivered(s.group.topic, s.group.group, d)
		}
		done := 0
		for _, r := range m.GetAckResults().GetResults() {
			done += s.server.metrics.ack(r, s.end(r.GetAckId(), r.GetError()).events)
		}
		if done > 0 {
			s.server.groups.add(s.group, 0, done, 0)
		}
	}
	return nil
}

// begin records the start of a call. The caller must hold mu.
func (s *countedStream) begin(id uint64, c call) {
	if len(s.calls) >= maxTimedCalls {
		return
	}
	if s.calls == nil {
		s.calls = make(map[uint64]call)
	}
	s.calls[id] = c
}

// end records the duration of a call, once its response has been sent. It returns the information
// that countedStream.begin saved about the call, or the zero value if there is none.
func (s *countedStream) end(id uint64, failed *almanacv1.Error) call {
	s.mu.Lock()
	c, ok := s.calls[id]
	delete(s.calls, id)
	s.mu.Unlock()
	if c.span != nil {
		s.server.endSpan(s.Context(), c.span, codes.Code(failed.GetCode()), failed.GetDetail().GetReason())
	}
	if ok {
		s.server.record(s.Context(), &c, codes.Code(failed.GetCode()))
	}
	return c
}

const methodPublish = "Publish"

// beginCall records the start of a call on a KV stream. It replaces the call's traceparent with
// that of the call's span, or removes it, so that the handler only continues a trace that this node
// has sampled. The caller must hold mu.
func (s *countedStream) beginCall(m *almanacv1.StreamCall, now time.Time) {
	c := call{service: s.service, begun: now}
	request := c.describe(m)
	if len(m.Traceparent) <= maxTraceparentBytes {
		c.traceparent = m.Traceparent
	}
	m.Traceparent = ""
	if t := s.server.tracing.Load(); t != nil && len(s.calls) < maxTimedCalls {
		if c.span = t.startSpan(s.Context(), &c, request); c.span != nil {
			m.Traceparent = c.traceparent
		}
	}
	s.begin(m.GetId(), c)
}

// describe sets the method of a call on a KV stream, and returns its request.
func (c *call) describe(m *almanacv1.StreamCall) (request any) {
	transactions := almanacv1.Transactions_ServiceDesc.ServiceName
	switch r := m.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		c.method, request = "Get", r.Get
	case *almanacv1.StreamCall_Range:
		c.method, request = "Range", r.Range
	case *almanacv1.StreamCall_Put:
		c.method, request = "Put", r.Put
	case *almanacv1.StreamCall_Delete:
		c.method, request = "Delete", r.Delete
	case *almanacv1.StreamCall_Txn:
		c.method, request = "Txn", r.Txn
	case *almanacv1.StreamCall_Publish:
		c.service, c.method, request = almanacv1.Events_ServiceDesc.ServiceName, methodPublish, r.Publish
		c.events = len(r.Publish.GetEvents())
	case *almanacv1.StreamCall_Begin:
		c.service, c.method, request = transactions, "Begin", r.Begin
	case *almanacv1.StreamCall_Commit:
		c.service, c.method, request = transactions, "Commit", r.Commit
		c.acks = acksOf(r.Commit)
	case *almanacv1.StreamCall_Turn:
		c.service, c.method, request = transactions, "Turn", r.Turn
	default:
		c.method = "unknown"
	}
	return request
}

// abandon records the calls that have no response when the stream ends.
func (s *countedStream) abandon() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.calls {
		if c.span != nil {
			s.server.endSpan(s.Context(), c.span, codes.Canceled, "cancelled")
		}
		s.server.record(s.Context(), &c, codes.Canceled)
	}
}

// CountDelivered counts the deliveries to a consumer group.
func (s *Server) CountDelivered(topic, group string, d *almanacv1.Deliveries) {
	s.groups.add(groupName{topic, group}, len(d.GetEvents()), 0, s.delivered(d))
}

// CountPublished counts the events of a publish request by their outcome.
func (s *Server) CountPublished(accepted, duplicate, failed int) {
	s.metrics.countPublished(accepted, duplicate, failed)
}

// delivered updates the metrics for a batch of deliveries, and returns the greatest lateness in the
// batch. Lateness is the time from an event's due time to its first delivery, so redeliveries do
// not affect the result.
func (s *Server) delivered(d *almanacv1.Deliveries) (maxLateness time.Duration) {
	m := s.joined()
	if m == nil {
		return 0
	}
	now, redelivered := oracleNow(m), 0
	for _, e := range d.GetEvents() {
		if e.GetAttempt() > 1 {
			redelivered++
			continue
		}
		late := now - time.Duration(e.GetPosition().GetDueMs())*time.Millisecond
		s.metrics.lateness.Observe(max(0, late).Seconds())
		maxLateness = max(maxLateness, late)
	}
	for known := s.metrics.maxLatenessMS.Load(); maxLateness.Milliseconds() > known &&
		!s.metrics.maxLatenessMS.CompareAndSwap(known, maxLateness.Milliseconds()); {
		known = s.metrics.maxLatenessMS.Load()
	}
	s.metrics.delivered.Add(float64(len(d.GetEvents())))
	s.metrics.redelivered.Add(float64(redelivered))
	return maxLateness
}

// ack updates the metrics with the outcome of each acked event. It returns how many events have the
// outcome "done". If r lists only one outcome, that outcome applies to all events.
func (m *metrics) ack(r *almanacv1.AckResult, events int) (done int) {
	count := func(n int, o almanacv1.AckOutcome) {
		m.add(eventsAcked, n, cmp.Or(outcomeNames[o], "failed"))
		if o == almanacv1.AckOutcome_ACK_OUTCOME_DONE {
			done += n
		}
	}
	outcomes := r.GetOutcomes()
	switch {
	case r.GetError() != nil:
		m.add(eventsAcked, max(events, 1), "failed")
	case len(outcomes) == 1:
		count(max(events, 1), outcomes[0])
	default:
		for _, o := range outcomes {
			count(1, o)
		}
	}
	return done
}

// outcomeNames maps ack outcomes to metric label values. Any other outcome counts as "failed".
var outcomeNames = map[almanacv1.AckOutcome]string{
	almanacv1.AckOutcome_ACK_OUTCOME_DONE:        "done",
	almanacv1.AckOutcome_ACK_OUTCOME_ALREADY:     "already",
	almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND:   "not_found",
	almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL: "window_full",
	almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED:     "expired",
	almanacv1.AckOutcome_ACK_OUTCOME_RETRYING:    "retrying",
	almanacv1.AckOutcome_ACK_OUTCOME_DEAD:        "dead",
}

func (m *metrics) add(d *metric, n int, label string) {
	if n > 0 {
		m.counters[d].WithLabelValues(label).Add(float64(n))
	}
}
