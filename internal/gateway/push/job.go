package push

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"regexp"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// job is one delivery that a sender holds. It has its own goroutine.
type job struct {
	key     eventKey
	weight  int
	abandon context.CancelFunc // ends the waits, but not a request in flight

	// Only the job's goroutine uses these fields.
	delivery wire.Delivery
	unloaded bool // the event's contents were dropped, and must be read again

	counted int // the part of sender.bytes that belongs to this job; the sender's mutex guards it
}

// process pushes one event, and acks, nacks or snoozes it.
func (s *sender) process(waits, requests context.Context, j *job) {
	stopExtending := s.keepExtending(requests, j)
	changed := s.targetChanged()
	v := s.push(waits, requests, j)
	d := &j.delivery
	failure := timeline.Failure{
		Position: j.key.position, Kind: timeline.FailureNack, Attempt: d.Attempt, Error: v.cause,
	}
	if v.result == observe.PushUnavailable || v.result == noRequest {
		s.dropContents(j)
		failure.Kind, failure.DelayMS = timeline.FailureSnooze, v.retryAfter.Milliseconds()
	}
	stopExtending()
	newest := s.forget(j)
	if v.rest == 0 {
		s.release(j) // the next event need not wait for the ack to be committed
	} else {
		defer s.release(j)
		defer sleep(waits, changed, v.rest)
	}
	b := timeline.SettleBatch{Partition: d.Partition, Group: s.settings().ID, Generation: d.Generation}
	switch {
	case v.result == observe.PushAcked:
		b.Acks, b.Attempts = []base.Position{j.key.position}, []uint32{d.Attempt}
	case v.result == observe.PushFailed || newest:
		b.Failures = append(b.Failures, failure)
	default:
		return
	}
	// If this fails, the event misses its ack deadline and is delivered again.
	_, _ = s.settle(requests, []timeline.SettleBatch{b})
}

// sleep returns after the given time, or sooner if ctx is done or the target has changed.
func sleep(ctx context.Context, changed <-chan struct{}, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-changed:
	case <-time.After(d):
	}
}

// push posts an event once, as soon as it may. It returns noRequest if the sender has stopped or
// the delivery has become obsolete.
func (s *sender) push(waits, requests context.Context, j *job) verdict {
	for current := true; waits.Err() == nil; {
		changed := s.targetChanged()
		if current {
			if v := s.attempt(waits, requests, j); v.result != noRequest {
				return v
			}
		}
		s.unload(waits, j)
		sleep(waits, changed, cmp.Or(s.throttleDelay(), minBackoff))
		// The event may have been cancelled in the meantime, or the group reset. If the leader
		// cannot be asked, wait: another node may already be pushing the group's events.
		inFlight, err := s.sub.InFlight(waits, &j.delivery)
		if current = err == nil; current && !inFlight {
			break
		}
	}
	return verdict{result: noRequest}
}

// attempt sends one request, as soon as the group's rate and the node's memory budget allow.
func (s *sender) attempt(waits, requests context.Context, j *job) verdict {
	none := verdict{result: noRequest}
	memory := s.laneOf(j).chargeFor(j.weight)
	if !s.budget.tryAcquire(memory) {
		if s.unload(waits, j); s.budget.acquire(waits, memory) != nil {
			return none
		}
	}
	defer s.budget.release(memory)
	if !s.pace(waits) || s.throttleDelay() > 0 {
		return none
	}
	if j.unloaded {
		event, err := s.sub.Reread(waits, &j.delivery)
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
	changed, began := s.targetChanged(), time.Now()
	v := s.tracedPost(requests, &j.delivery)
	v.took = time.Since(began)
	if v.result == noRequest || v.result != observe.PushAcked && requests.Err() != nil {
		return none
	}
	v = s.note(changed, j, v)
	s.observe(v.result)
	return v
}

// maxKeptBytes is the weight up to which an event keeps its contents while it waits.
const maxKeptBytes = 2 << 10

// unload drops the contents of a waiting event, so that a slow or throttled target does not pin
// them. It keeps them if the topic no longer has the event, which can happen to a redriven dead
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
	m.Attempt = d.Failures + 1 // a receiver compares it with the group's limit, which ignores snoozes
	body, err := apimsg.JSONLine(message{apimsg.DeliveryJSONOf(m), s.topic, g.Name})
	if err != nil {
		return verdict{result: observe.PushFailed, cause: describe(err)}
	}
	return s.poster.post(ctx, g.Push, webhookID(&g, d), body, func() bool { return s.mayPost(ctx, g.Push) })
}

// rowSeed matches the seed that the outbox's relay adds, which is its row's UUID.
var rowSeed = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)

// webhookID returns the ID by which receivers deduplicate. A message ID would not do, because it
// can be reused. A row of the outbox keeps its ID when it is replayed into another position. Other
// seeds do not count, because earlier releases have pushed their events under their positions.
func webhookID(g *catalogue.Group, d *wire.Delivery) string {
	if seed := timeline.Seed(d.Event.Headers); rowSeed.MatchString(seed) {
		sum := sha256.Sum256([]byte(seed + g.Name))
		return "evt_" + hex.EncodeToString(sum[:16])
	}
	return fmt.Sprintf("evt_%s_%d_%d-%d", g.WebhookPrefix(d.Event.Revision), d.Partition.Partition,
		d.Event.Handle.DueMS, d.Event.Handle.Seq)
}
