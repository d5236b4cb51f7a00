package push

import (
	"context"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// maxInFlight limits a sender's requests, and also its events that are not parked.
	maxInFlight = 16

	// Every extendInterval, a sender moves the ack deadlines of its events to `extension` from now.
	// The difference allows for several extensions to be lost.
	extendInterval = 5 * time.Second
	extension      = 30 * time.Second
)

// subscription is the part of events.Subscription that a sender uses.
type subscription interface {
	Next(context.Context) ([]wire.Delivery, error)
	Grant(n int)
	SetDemand(n int)
	Taken(n int)
	Extend(p base.Partition, positions []base.Position, by time.Duration)
	InFlight(context.Context, *wire.Delivery) (bool, error)
	Reread(context.Context, *wire.Delivery) (*timeline.Event, error)
	StartSpan(*wire.Delivery) trace.Span
}

// sender is a member of one consumer group that posts each event to the group's URL.
type sender struct {
	topic   string
	sub     subscription
	settle  func(context.Context, []timeline.SettleBatch) ([]timeline.Outcome, error)
	poster  *poster
	budget  *budget
	observe func(observe.PushResult)
	confirm func(context.Context) error // returns an error unless the sender's tenure continues
	slots   chan struct{}               // holds one element for each request in flight
	// parkedSlots holds one element for each request of a parked event. Those may hang until their
	// timeout, so they get only half of the slots.
	parkedSlots chan struct{}

	mu      sync.Mutex
	group   catalogue.Group
	changed chan struct{} // closed and replaced when the target changes
	held    map[eventKey]*job
	stopped bool
	active  int // jobs that have not finished their requests; may exceed len(held)
	credit  int // deliveries that were requested and have not arrived
	bytes   int // sum of job.counted over the active jobs
	largest int // weight of the largest recent event; 0 before the first

	acks           uint64 // number of events that the target has accepted
	parked         int    // active jobs that are parked
	crowded        bool   // the last round of parking had no room for an event
	parking        parking
	health         health
	throttledUntil time.Time
}

type eventKey struct {
	partition base.Partition
	position  base.Position
}

// update passes the group's record to the sender, which ignores an outdated one. If the target has
// changed, the events that wait for a retry are posted immediately.
func (s *sender) update(g catalogue.Group) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if g.Policy.Version < s.group.Policy.Version {
		return
	}
	if s.changed != nil && g.Push != s.group.Push {
		close(s.changed)
		s.changed, s.throttledUntil = nil, time.Time{}
	}
	if s.changed == nil {
		s.changed = make(chan struct{})
	}
	s.group = g
}

// run pushes events until the subscription fails or `running` is done. It then lets the requests in
// flight finish, so that their events are not pushed again. Cancelling `requests` aborts those too.
func (s *sender) run(running, requests context.Context) error {
	holding, abandonAll := context.WithCancel(requests)
	var jobs, keeper sync.WaitGroup
	finished := make(chan struct{})
	s.slots, s.parkedSlots = make(chan struct{}, maxInFlight), make(chan struct{}, maxInFlight/2)
	keeper.Go(func() { s.maintain(finished) })
	defer func() {
		s.markStopped()
		s.sub.SetDemand(0)
		abandonAll()
		jobs.Wait()
		close(finished)
		keeper.Wait()
	}()
	for running.Err() == nil {
		s.requestMore()
		batch, err := s.sub.Next(running)
		if err != nil {
			return err
		}
		s.sub.Taken(len(batch))
		for i := range batch {
			retries, abandon := context.WithCancel(holding)
			if running.Err() != nil {
				abandon()
			}
			d := &batch[i]
			j := &job{
				key: eventKey{d.Partition.Partition, d.Event.Position}, weight: d.Event.Weight(), abandon: abandon,
				delivery: *d,
			}
			s.hold(j)
			jobs.Go(func() { s.process(retries, requests, j) })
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
	if n := min(room, maxInFlight-s.active+s.parked) - s.credit; n > 0 && !s.stopped {
		s.credit += n
		s.sub.Grant(n)
	}
}

func (s *sender) hold(j *job) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// A new leader delivers the unacked events again. Only the newest delivery is retried.
	if older := s.held[j.key]; older != nil {
		older.abandon()
		j.failures = older.failures
	}
	s.held[j.key], j.counted = j, j.weight
	s.active, s.credit, s.bytes = s.active+1, s.credit-1, s.bytes+j.weight
	s.largest = max(j.weight, s.largest-s.largest/8, 1)
	if s.group.Policy.AckDeadlineMS < extension.Milliseconds() {
		s.extend(j)
	}
}

// release removes a job from the sender, and reports whether it was the event's newest delivery.
func (s *sender) release(j *job) (newest bool) {
	j.abandon()
	s.mu.Lock()
	if newest = s.held[j.key] == j; newest {
		delete(s.held, j.key)
	}
	s.active, s.bytes = s.active-1, s.bytes-j.counted
	if j.parked {
		s.parked--
		s.budget.unpark()
	}
	s.mu.Unlock()
	s.requestMore()
	return newest
}

// uncount frees a waiting job's share of the sender's bytes, so that an event that the target
// cannot take does not hold back the others.
func (s *sender) uncount(j *job) {
	s.mu.Lock()
	s.bytes, j.counted = s.bytes-j.counted, 0
	s.mu.Unlock()
	s.requestMore()
}

func (s *sender) extend(j *job) {
	s.sub.Extend(j.key.partition, []base.Position{j.key.position}, extension)
}

// maintain periodically extends the ack deadlines of the sender's events, and parks stuck ones.
func (s *sender) maintain(finished <-chan struct{}) {
	extensions, rounds := time.NewTicker(extendInterval), time.NewTicker(minBackoff)
	defer extensions.Stop()
	defer rounds.Stop()
	for {
		select {
		case <-finished:
			return
		case <-rounds.C:
			s.park()
		case <-extensions.C:
			s.mu.Lock()
			for _, j := range s.held {
				s.extend(j)
			}
			s.mu.Unlock()
		}
	}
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

func (s *sender) isStopped() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stopped
}

// status returns the version of the sender's settings, and the state of the event that has waited
// longest for the target.
func (s *sender) status() wire.PushStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	o := wire.PushStatus{Running: !s.stopped, Version: s.group.Policy.Version}
	for _, j := range s.held {
		if ms := j.failures.since.UnixMilli(); j.failures.count > 0 && (o.SinceMS == 0 || ms < o.SinceMS) {
			o.SinceMS, o.Cause = ms, j.failures.cause
		}
	}
	return o
}
