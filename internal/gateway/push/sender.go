package push

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// maxInFlight is the number of events that a sender holds at most, and so also of its requests.
	maxInFlight = 16

	minBackoff = time.Second
	maxBackoff = time.Minute
	// maxOutage is how long a sender retries an event while the target is unavailable.
	maxOutage = 6 * time.Hour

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
}

// sender is a member of one consumer group that posts each event to the group's URL.
type sender struct {
	topic   string
	sub     subscription
	settle  func(context.Context, []timeline.SettleBatch) ([]timeline.Outcome, error)
	poster  *poster
	memory  *admission.Pool
	observe func(observe.PushResult)

	mu      sync.Mutex
	group   catalogue.Group
	changed chan struct{} // closed and replaced when the target changes
	held    map[eventKey]*job
	stopped bool
	active  int // jobs that have not finished their requests; may exceed len(held)
	credit  int // deliveries that were requested and have not arrived
	bytes   int // weight of the active jobs' events
	largest int // weight of the largest recent event; 0 before the first
}

type eventKey struct {
	partition base.Partition
	position  base.Position
}

// job is one delivery that the sender holds.
type job struct {
	wire.Delivery
	abandon context.CancelFunc // ends the retries, but not a request in flight
	// since is when the target first was unavailable for this event, or zero. The sender's mutex
	// guards it and `cause`.
	since time.Time
	cause string
}

func (j *job) key() eventKey { return eventKey{j.Partition.Partition, j.Event.Position} }

// update passes a new version of the group's record to the sender. If the target has changed, the
// events that wait for a retry are posted immediately.
func (s *sender) update(g catalogue.Group) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.changed != nil && g.Push != s.group.Push {
		close(s.changed)
		s.changed = nil
	}
	if s.changed == nil {
		s.changed = make(chan struct{})
	}
	s.group = g
}

// run pushes events until the subscription fails or `running` is done. It then lets the requests in
// flight finish, so that their events are not pushed again. Cancelling `requests` aborts those too.
func (s *sender) run(running, requests context.Context) error {
	running, stop := context.WithCancel(running)
	var jobs, keeper sync.WaitGroup
	finished := make(chan struct{})
	keeper.Go(func() { s.keepDeadlines(finished) })
	defer func() {
		s.mu.Lock()
		s.stopped = true
		s.mu.Unlock()
		s.sub.SetDemand(0)
		stop()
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
			retries, abandon := context.WithCancel(running)
			j := &job{Delivery: batch[i], abandon: abandon}
			s.hold(j)
			jobs.Go(func() { s.process(retries, requests, j) })
		}
	}
	return nil
}

// requestMore grants the subscription as many credits as the sender has capacity for. While a
// target is unavailable, its events stay in memory for hours, so a sender takes fewer events if
// they are large.
func (s *sender) requestMore() {
	s.mu.Lock()
	defer s.mu.Unlock()
	window := 1
	if s.largest > 0 {
		window = min(max(s.active+(int(s.memory.Limit()/32)-s.bytes)/s.largest, 1), maxInFlight)
	}
	if n := window - s.active - s.credit; n > 0 && !s.stopped {
		s.credit += n
		s.sub.Grant(n)
	}
}

func (s *sender) hold(j *job) {
	weight := j.Event.Weight()
	s.memory.Hold(weight)
	s.mu.Lock()
	defer s.mu.Unlock()
	// A new leader delivers the unacked events again. Only the newest delivery is retried.
	if older := s.held[j.key()]; older != nil {
		older.abandon()
		j.since, j.cause = older.since, older.cause
	}
	s.held[j.key()] = j
	s.active, s.credit, s.bytes = s.active+1, s.credit-1, s.bytes+weight
	s.largest = max(weight, s.largest-s.largest/8, 1)
	if s.group.Policy.AckDeadlineMS < extension.Milliseconds() {
		s.extend(j)
	}
}

func (s *sender) release(j *job) {
	j.abandon()
	weight := j.Event.Weight()
	s.memory.Put(weight)
	s.mu.Lock()
	if s.held[j.key()] == j {
		delete(s.held, j.key())
	}
	s.active, s.bytes = s.active-1, s.bytes-weight
	s.mu.Unlock()
	s.requestMore()
}

func (s *sender) extend(j *job) {
	s.sub.Extend(j.Partition.Partition, []base.Position{j.Event.Position}, extension)
}

func (s *sender) keepDeadlines(finished <-chan struct{}) {
	ticker := time.NewTicker(extendInterval)
	defer ticker.Stop()
	for {
		select {
		case <-finished:
			return
		case <-ticker.C:
		}
		s.mu.Lock()
		for _, j := range s.held {
			s.extend(j)
		}
		s.mu.Unlock()
	}
}

// process pushes one event, and acks or nacks it.
func (s *sender) process(retries, requests context.Context, j *job) {
	result, cause, decided := s.push(retries, requests, j)
	// The next event need not wait for the ack to be committed.
	s.release(j)
	if !decided {
		return
	}
	b := timeline.SettleBatch{Partition: j.Partition, Group: s.settings().ID, Generation: j.Generation}
	if result == observe.PushAcked {
		b.Acks, b.Attempts = []base.Position{j.Event.Position}, []uint32{j.Attempt}
	} else {
		b.Failures = []timeline.Failure{
			{Position: j.Event.Position, Kind: timeline.FailureNack, Attempt: j.Attempt, Error: cause},
		}
	}
	// If this fails, the event misses its ack deadline and is delivered again.
	_, _ = s.settle(requests, []timeline.SettleBatch{b})
}

func (s *sender) settings() catalogue.Group {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.group
}

// push posts an event until the target accepts or rejects it, or has been unavailable for
// maxOutage. If `decided` is false, the sender has abandoned the delivery, and must neither ack nor
// nack it.
func (s *sender) push(retries, requests context.Context, j *job) (_ observe.PushResult, cause string, decided bool) {
	for backoff, current := minBackoff, true; ; backoff = min(2*backoff, maxBackoff) {
		s.mu.Lock()
		group, changed := s.group, s.changed
		s.mu.Unlock()
		if current {
			result, cause := s.post(requests, &group, j)
			if result != observe.PushAcked && requests.Err() != nil {
				return 0, "", false
			}
			s.observe(result)
			if result != observe.PushUnavailable {
				return result, cause, true
			}
			if s.noteUnavailable(j, cause) >= maxOutage {
				return result, truncate(fmt.Sprintf("the target was unavailable for %.0f hours: %s",
					maxOutage.Hours(), cause)), true
			}
		}
		select {
		case <-retries.Done():
			return 0, "", false
		case <-changed:
			backoff = minBackoff / 2
		case <-time.After(backoff):
		}
		// The event may have been cancelled in the meantime, or the group reset. If the leader
		// cannot be asked, wait: another node may already be pushing the group's events.
		inFlight, err := s.sub.InFlight(retries, &j.Delivery)
		if current = err == nil; current && !inFlight || retries.Err() != nil {
			return 0, "", false
		}
	}
}

// noteUnavailable records a failed attempt, and returns how long the target has been unavailable.
func (s *sender) noteUnavailable(j *job, cause string) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if j.cause = cause; j.since.IsZero() {
		j.since = time.Now()
	}
	return time.Since(j.since)
}

// outage returns the state of the event that has waited longest for the target. It returns the zero
// value if no event is waiting.
func (s *sender) outage() (o wire.PushOutage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, j := range s.held {
		if ms := j.since.UnixMilli(); !j.since.IsZero() && (o.SinceMS == 0 || ms < o.SinceMS) {
			o = wire.PushOutage{SinceMS: ms, Cause: j.cause}
		}
	}
	return o
}

// message is the body of a request.
type message struct {
	apimsg.DeliveryJSON
	Topic string `json:"topic"`
	Group string `json:"group"`
}

func (s *sender) post(ctx context.Context, g *catalogue.Group, j *job) (observe.PushResult, string) {
	d := apimsg.Deliveries([]wire.Delivery{j.Delivery}).GetDeliveries().GetEvents()[0]
	d.Id, d.DeadlineMs = apimsg.IDOf(&j.Delivery, g.ID).String(), time.Now().Add(requestTimeout).UnixMilli()
	body, err := apimsg.JSONLine(message{apimsg.DeliveryJSONOf(d), s.topic, g.Name})
	if err != nil {
		return observe.PushFailed, describe(err)
	}
	s.memory.Hold(len(body))
	defer s.memory.Put(len(body))
	// Receivers deduplicate by this ID. A message ID would not do, because it can be reused.
	id := fmt.Sprintf("evt_%d_%d_%d_%d-%d", j.Partition.Topic, g.ID, j.Partition.Partition,
		j.Event.Handle.DueMS, j.Event.Handle.Seq)
	return s.poster.post(ctx, g.Push, id, body)
}
