package push

import (
	"context"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wait"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/session"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// maxInFlight limits the events that a sender holds, and so its requests, unless the group
	// has a limit of its own.
	maxInFlight = 16

	// Every extendInterval, a sender moves the ack deadline of an event to `extension` from now.
	// The difference allows for several extensions to be lost.
	extendInterval = 5 * time.Second
	extension      = 30 * time.Second
)

// jobSource is the part of subscription.Subscription that a sender uses.
type jobSource interface {
	Next(context.Context) ([]wire.Delivery, error)
	Grant(n int)
	Refuse()
	Taken(n int)
	Extend(context.Context, []wire.Claim) ([]timeline.Outcome, error)
	InFlight(context.Context, *wire.Delivery) (bool, error)
	Reread(context.Context, *wire.Delivery) (*timeline.Event, error)
	StartSpan(*wire.Delivery) trace.Span
}

// sender is a member of one consumer group that posts each event to the group's URL.
type sender struct {
	topic   string
	sub     jobSource
	settle  func(context.Context, []timeline.SettleBatch) ([]timeline.Outcome, error)
	poster  *poster
	budget  *budget
	observe func(observe.PushResult)
	confirm func(context.Context) error // returns an error unless the sender's tenure continues

	mu      sync.Mutex
	group   catalogue.Group
	changed chan struct{} // closed and replaced when the target changes
	held    map[eventKey]*job
	stopped bool
	active  int // jobs that have not finished; may exceed len(held)
	credit  int // deliveries that were requested and have not arrived
	bytes   int // sum of job.counted over the active jobs
	largest int // weight of the largest recent event; 0 before the first
	health  health
	tokens  float64 // with pacedAt, a token bucket for the group's rate
	pacedAt time.Time
}

type eventKey struct {
	partition base.Partition
	position  base.Position
}

// update passes the group's record to the sender, which ignores an outdated one. If the target has
// changed, the sender stops waiting for the former one.
func (s *sender) update(g catalogue.Group) {
	if s.setGroup(g) {
		s.requestMore()
	}
}

// setGroup reports whether a running sender may now hold more events than before.
func (s *sender) setGroup(g catalogue.Group) (raised bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if g.Policy.Version < s.group.Policy.Version {
		return false
	}
	if s.changed != nil && g.Push != s.group.Push {
		close(s.changed)
		s.changed, s.health = nil, health{}
	}
	if s.changed == nil {
		s.changed = make(chan struct{})
	}
	before := s.inFlightLimit()
	s.group = g
	return s.active > 0 && s.inFlightLimit() > before
}

// run pushes events until the subscription fails or `running` is done. It then lets the requests in
// flight finish, so that their events are not pushed again. Cancelling `requests` aborts those too.
func (s *sender) run(running, requests context.Context) error {
	holding, abandonAll := context.WithCancel(requests)
	var jobs sync.WaitGroup
	defer func() {
		s.markStopped()
		s.sub.Refuse()
		abandonAll()
		jobs.Wait()
	}()
	for running.Err() == nil {
		s.requestMore()
		batch, err := s.sub.Next(running)
		if err != nil {
			return err
		}
		s.sub.Taken(len(batch))
		for i := range batch {
			waits, abandon := context.WithCancel(holding)
			if running.Err() != nil {
				abandon()
			}
			d := &batch[i]
			j := &job{
				key: eventKey{d.Partition.Partition, d.Event.Position}, weight: d.Event.Weight(), abandon: abandon,
				delivery: *d,
			}
			s.hold(j)
			jobs.Go(func() { s.process(waits, requests, j) })
		}
	}
	return nil
}

// requestMore grants the subscription as many credits as the sender has capacity for. It takes
// fewer events if they are large, so that one slow target leaves most of the budget to the others.
func (s *sender) requestMore() {
	s.mu.Lock()
	defer s.mu.Unlock()
	room := 0
	if s.largest > 0 {
		room = (s.budget.healthy.large.size/4 - s.bytes) / s.largest
	}
	if s.bytes == 0 {
		room = max(room, 1)
	}
	if n := min(room, s.inFlightLimit()-s.active) - s.credit; n > 0 && !s.stopped {
		s.credit += n
		s.sub.Grant(n)
	}
}

func (s *sender) hold(j *job) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// After a leader's crash, an event may be delivered again. Only the newest delivery continues.
	if older := s.held[j.key]; older != nil {
		older.abandon()
	}
	s.held[j.key], j.counted = j, j.weight
	s.active, s.credit, s.bytes = s.active+1, s.credit-1, s.bytes+j.weight
	s.largest = max(j.weight, s.largest-s.largest/8, 1)
}

// forget reports whether a job that has ended was its event's newest delivery.
func (s *sender) forget(j *job) (newest bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if newest = s.held[j.key] == j; newest {
		delete(s.held, j.key)
	}
	return newest
}

// release frees a job's slot.
func (s *sender) release(j *job) {
	j.abandon()
	s.mu.Lock()
	s.active, s.bytes = s.active-1, s.bytes-j.counted
	s.mu.Unlock()
	s.requestMore()
}

// dropContents frees the memory of a job that will send no further request, so that a large event
// that the target cannot take does not hold back the others.
func (s *sender) dropContents(j *job) {
	j.delivery.Event = timeline.Event{Position: j.key.position}
	s.mu.Lock()
	s.bytes, j.counted = s.bytes-j.counted, 0
	s.mu.Unlock()
	s.requestMore()
}

// keepExtending extends the ack deadline of a job until the returned function is called. If the
// sender loses the event, the job stops waiting for its turn.
func (s *sender) keepExtending(ctx context.Context, j *job) (stop func()) {
	claim := session.ClaimOf(&j.delivery)
	claim.ExtendMS = extension.Milliseconds()
	ctx, cancel := context.WithCancel(ctx)
	first := time.AfterFunc(min(time.Duration(j.delivery.DeadlineMS)*time.Millisecond/3, extendInterval), func() {
		for ctx.Err() == nil {
			if outcomes, err := s.sub.Extend(ctx, []wire.Claim{claim}); err == nil && outcomes[0] != timeline.Extended {
				j.abandon()
			}
			wait.Sleep(ctx, extendInterval)
		}
	})
	return func() { first.Stop(); cancel() }
}

func (s *sender) settings() catalogue.Group {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.group
}

// mayPost reports whether a request to the given target may start now.
func (s *sender) mayPost(ctx context.Context, to catalogue.Push) bool {
	if s.confirm(ctx) != nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.stopped && s.group.Push == to
}

func (s *sender) targetChanged() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changed
}

func (s *sender) markStopped() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopped = true
}

// note records the verdict on a request, unless the target has changed since `changed` was taken.
func (s *sender) note(changed <-chan struct{}, j *job, v verdict) verdict {
	s.mu.Lock()
	defer s.mu.Unlock()
	if changed != s.changed {
		return verdict{result: v.result, cause: v.cause, retryAfter: v.retryAfter}
	}
	return s.health.note(&j.delivery, v)
}

// throttleDelay returns how much longer the target has asked for no requests at all.
func (s *sender) throttleDelay() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(time.Until(s.health.throttledUntil), 0)
}

// laneOf returns the part of the memory budget that a job's request must use. Only a target that
// fails slowly holds memory for long. One that fails quickly must not wait behind those, or its
// retries would keep the group's other events out of their slots.
func (s *sender) laneOf(j *job) lane {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Now().Before(s.health.slowUntil) && (snoozes(&j.delivery) > 0 || s.health.downFor() >= maxRest) {
		return s.budget.failing
	}
	return s.budget.healthy
}

// status returns the version of the sender's settings, and the outage of its target.
func (s *sender) status() wire.PushStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	o := wire.PushStatus{Running: !s.stopped, Version: s.group.Policy.Version}
	if s.health.down() {
		o.SinceMS, o.Cause = s.health.downSince.UnixMilli(), s.health.cause
	}
	return o
}
