package push

import (
	"context"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// job is one delivery that a sender holds. It has its own goroutine.
type job struct {
	key     eventKey
	weight  int
	abandon context.CancelFunc // ends the retries, but not a request in flight

	// Only the job's goroutine uses these fields.
	delivery wire.Delivery
	unloaded bool // the event's contents were dropped, and must be read again

	// The sender's mutex guards these fields.
	failures failures
	parked   bool // see sender.park
	counted  int  // the part of sender.bytes that belongs to this job
}

// process pushes one event, and acks or nacks it.
func (s *sender) process(retries, requests context.Context, j *job) {
	result, cause := s.push(retries, requests, j)
	// The next event need not wait for the ack to be committed.
	newest := s.release(j)
	d := &j.delivery
	b := timeline.SettleBatch{Partition: d.Partition, Group: s.settings().ID, Generation: d.Generation}
	failure := timeline.Failure{Position: j.key.position, Kind: timeline.FailureNack, Attempt: d.Attempt, Error: cause}
	switch {
	case result == observe.PushAcked:
		b.Acks, b.Attempts = []base.Position{j.key.position}, []uint32{d.Attempt}
	case result != noRequest:
		b.Failures = append(b.Failures, failure)
	case newest && s.isStopped():
		// Return the event without using up one of its deliveries. Otherwise pauses and restarts
		// during an outage would dead-letter it.
		failure.Kind = timeline.FailureUntaken
		b.Failures = append(b.Failures, failure)
	default:
		return
	}
	// If this fails, the event misses its ack deadline and is delivered again.
	_, _ = s.settle(requests, []timeline.SettleBatch{b})
}

// push posts an event until it is to be acked or nacked. It returns noRequest if the sender has
// stopped or the delivery has become obsolete.
func (s *sender) push(retries, requests context.Context, j *job) (result observe.PushResult, cause string) {
	for backoff, current := minBackoff, true; retries.Err() == nil; {
		changed := s.targetChanged()
		v := verdict{result: noRequest}
		if current {
			v = s.attempt(retries, requests, j)
		}
		if v.result == observe.PushAcked || v.result == observe.PushFailed {
			return v.result, v.cause
		}
		if s.unload(retries, j); j.unloaded || j.weight <= maxKeptBytes {
			s.uncount(j)
		}
		// An event whose turn came while the sender was throttled waits only for the end of that.
		delay := s.throttleDelay()
		if v.result != noRequest || delay == 0 {
			delay, backoff = max(delay, v.retryAfter, backoff), min(2*backoff, maxBackoff)
		}
		select {
		case <-retries.Done():
			return noRequest, ""
		case <-changed:
			backoff = minBackoff
		case <-time.After(delay):
		}
		// The event may have been cancelled in the meantime, or the group reset. If the leader
		// cannot be asked, wait: another node may already be pushing the group's events.
		inFlight, err := s.sub.InFlight(retries, &j.delivery)
		if current = err == nil; current && !inFlight {
			break
		}
	}
	return noRequest, ""
}

// attempt sends one request, as soon as the sender's limit and the node's memory budget allow.
func (s *sender) attempt(retries, requests context.Context, j *job) verdict {
	none := verdict{result: noRequest}
	semaphores, memory := s.needs(j)
	for _, slots := range semaphores {
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
		case <-retries.Done():
			return none
		}
	}
	if !s.budget.tryAcquire(memory) {
		if s.unload(retries, j); s.budget.acquire(retries, memory) != nil {
			return none
		}
	}
	defer s.budget.release(memory)
	if s.throttleDelay() > 0 {
		return none
	}
	if j.unloaded {
		event, err := s.sub.Reread(retries, &j.delivery)
		if err != nil {
			return none
		}
		if event == nil {
			return verdict{
				result: observe.PushFailed, cause: "the event was deleted by retention while it waited for the target",
			}
		}
		j.delivery.Event, j.unloaded = *event, false
	}
	changed := s.targetChanged()
	v := s.tracedPost(requests, &j.delivery)
	if v.result == noRequest || v.result != observe.PushAcked && requests.Err() != nil {
		return none
	}
	if changed != s.targetChanged() { // a former target must not slow down the new one
		v.retryAfter = 0
	}
	v = s.noteAttempt(j, v)
	s.observe(v.result)
	return v
}

// needs returns what an event's request must hold: its slots, in the order in which it takes them,
// and its memory.
func (s *sender) needs(j *job) (slots []chan struct{}, memory charge) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if j.parked {
		slots = append(slots, s.parkedSlots)
	}
	lane := s.budget.healthy
	if inOutage := s.parked > 0 && s.health.score < 0; inOutage || j.failures.count > 0 {
		lane = s.budget.failing
	}
	return append(slots, s.slots), lane.chargeFor(j.weight)
}

// maxKeptBytes is the weight up to which an event keeps its contents while it waits.
const maxKeptBytes = 2 << 10

// unload drops the contents of a waiting event, so that an unavailable target does not pin them for
// hours. It keeps them if the topic no longer has the event, which can happen to a redriven dead
// letter.
func (s *sender) unload(ctx context.Context, j *job) {
	if j.weight <= maxKeptBytes || j.unloaded {
		return
	}
	if event, err := s.sub.Reread(ctx, &j.delivery); err == nil && event != nil {
		j.delivery.Event, j.unloaded = timeline.Event{Position: j.key.position}, true
	}
}

// message is the body of a request.
type message struct {
	apimsg.DeliveryJSON
	Topic string `json:"topic"`
	Group string `json:"group"`
}

// tracedPost calls post. If the delivery has a span, the span lasts as long as the request, and is
// its parent.
func (s *sender) tracedPost(ctx context.Context, d *wire.Delivery) verdict {
	span := s.sub.StartSpan(d)
	if span == nil {
		return s.post(ctx, d)
	}
	defer span.End()
	v := s.post(trace.ContextWithSpan(ctx, span), d)
	if v.result != observe.PushAcked && v.result != noRequest {
		spans.Fail(span, v.result.String())
	}
	return v
}

func (s *sender) post(ctx context.Context, d *wire.Delivery) verdict {
	g := s.settings()
	m := apimsg.Deliveries([]wire.Delivery{*d}).GetDeliveries().GetEvents()[0]
	m.Id, m.DeadlineMs = apimsg.IDOf(d, g.ID).String(), requestTimeout.Milliseconds()
	body, err := apimsg.JSONLine(message{apimsg.DeliveryJSONOf(m), s.topic, g.Name})
	if err != nil {
		return verdict{result: observe.PushFailed, cause: describe(err)}
	}
	// Receivers deduplicate by this ID. A message ID would not do, because it can be reused.
	id := fmt.Sprintf("evt_%s_%d_%d-%d", g.WebhookPrefix(d.Event.Revision), d.Partition.Partition,
		d.Event.Handle.DueMS, d.Event.Handle.Seq)
	return s.poster.post(ctx, g.Push, id, body, func() bool { return s.mayPost(ctx, g.Push) })
}
