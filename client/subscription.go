package client

import (
	"cmp"
	"context"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/acks"
	"github.com/almanacdb/almanac/client/internal/holds"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/session"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// defaultPrefetch is the default of SubscribeOptions.Prefetch.
const defaultPrefetch = 1000

// Start specifies where a new group starts. It has no effect on an existing group.
type Start uint8

// These are the positions at which a group can start.
const (
	Earliest Start = iota // the earliest retained event
	Latest                // after all events that are currently due
)

// SubscribeOptions select the topic and the consumer group of a subscription.
type SubscribeOptions struct {
	Topic, Group string
	Start        Start
	// Mode determines whether events with the same ordering key are delivered one at a time. If
	// Mode is set, an existing group must have the same mode. By default, a new group uses shared
	// mode, which can deliver such events concurrently.
	Mode almanacv1.GroupMode
	// Policy is the policy to use if the group does not exist yet. If the group exists, its policy
	// must match every field that is set here. A nil Policy matches any group.
	Policy *almanacv1.GroupPolicy
	// Prefetch limits how many events can be delivered but not yet acked. 0 means 1,000. In a
	// group with a limit on its rate or its events in flight, the subscription prefetches only the
	// events that the application will take within a few milliseconds.
	Prefetch int
	// Member is this member's name in lists of running events, and in a job's attempts. The default
	// is HOST:PID for a worker, and otherwise the member's address.
	Member string
}

// Subscription receives the due events of a topic as a member of a consumer group, with
// at-least-once delivery. If it loses its connection, it reconnects automatically, resends its
// unconfirmed acks, and claims the events that the application is processing.
type Subscription struct {
	c       *Client
	options SubscribeOptions
	life    context.Context // ends with the subscription
	cancel  context.CancelFunc
	closed  chan struct{} // closed when the caller closes the subscription
	done    chan struct{} // closed when the session has ended

	// One mutex protects all parts, so that an event moves between them atomically.
	mu       sync.Mutex
	session  *session.Session // the stream, with its pings and reconnects
	inbox    inbox            // the events that have no answer yet
	prefetch prefetcher       // the credits
	holds    holds.Keeper     // the extensions of ack deadlines
	acks     *acks.Sender     // the answers that are not confirmed yet
	updates  *updates.Sender  // the calls beside the stream

	closedAt   time.Time
	notice     *Error     // why the server last said it is not delivering events; cleared by the next delivery
	unfinished [][]*Event // batches that Consume was still processing when it returned or panicked
}

// newSubscription connects the parts of a subscription with each other.
func newSubscription(c *Client, o SubscribeOptions) *Subscription {
	s := &Subscription{c: c, options: o, closed: make(chan struct{}), done: make(chan struct{})}
	s.life, s.cancel = context.WithCancel(context.Background())
	s.inbox = newInbox(o.Prefetch)
	ackDeadline := func() time.Duration { return s.inbox.timeout }
	s.session = session.New(c.pool, o.proto(), &s.mu, streamHandler{s})
	s.session.Starving = func(e *Error) { c.warnOfStarvation(o.Topic, e) }
	s.updates = updates.NewSender(updates.Env{
		Mu: &s.mu, Life: s.life, Pool: c.pool, Topic: o.Topic, Group: o.Group,
		Stream: s.session.Route, AckDeadline: ackDeadline, AfterCall: s.prefetch.signal,
	})
	s.acks = acks.NewSender(acks.Env{
		Mu: &s.mu, Pause: c.pool.Options.Pause, Wake: s.session.Wake, NextAckID: s.session.NextAckID,
		Update: s.updates.Queue, Acked: s.inbox.settled.add,
	})
	s.holds = holds.Keeper{
		Mu: &s.mu, Stream: s.session, AckDeadline: ackDeadline, Update: s.updates.Queue,
		Active: func(now time.Time) {
			s.prefetch.noteProgress(now)
			s.session.NoteActivity()
		},
		// A redelivery is then no longer a duplicate.
		Refused: func(l *holds.Lease) { s.inbox.remove(s.inbox.held[l.ID], deliveryLost) },
	}
	s.prefetch = prefetcher{
		mu: &s.mu, inbox: &s.inbox, session: s.session, acks: s.acks, giveBack: s.giveBack,
		limit: o.Prefetch, arrived: make(chan struct{}, 1),
	}
	return s
}

func (o *SubscribeOptions) proto() *almanacv1.SubscribeOpen {
	open := &almanacv1.SubscribeOpen{
		Topic: o.Topic, Group: o.Group, Member: o.Member, Policy: o.Policy, Mode: o.Mode,
		Start: almanacv1.StartRule_START_RULE_EARLIEST, TellsTaken: true,
	}
	if o.Start == Latest {
		open.Start = almanacv1.StartRule_START_RULE_LATEST
	}
	return open
}

// Subscribe joins a consumer group, and creates the group if it does not exist. ctx limits only the
// time to join. The subscription runs until you close it.
func (e *Events) Subscribe(ctx context.Context, o SubscribeOptions) (*Subscription, error) {
	if o.Prefetch <= 0 {
		o.Prefetch = defaultPrefetch
	}
	if e := rpcerr.CheckText(&almanacv1.SubscribeOpen{Topic: o.Topic, Group: o.Group, Member: o.Member}); e != nil {
		return nil, e
	}
	s := newSubscription(e.c, o)
	ctx, stop := e.c.pool.WithTimeout(ctx)
	defer stop()
	go func() {
		defer close(s.done)
		defer s.cancel()
		s.session.Run(s.life)
	}()
	select {
	case <-s.session.Joined():
		return s, nil
	case <-s.done:
		return nil, s.failure()
	case <-ctx.Done():
		s.cancel()
		<-s.done
		s.mu.Lock()
		defer s.mu.Unlock()
		return nil, rpcerr.Interrupted(ctx.Err(), s.session.StreamErr())
	}
}

// Next waits for the next event. Ack the event before the group's ack deadline, which is 30 s by
// default. Otherwise the cluster redelivers the event to this or another member. Until it is acked,
// the event counts against SubscribeOptions.Prefetch.
//
// Prefetching starts with the first call of Next. Prefetched events stay with this member as long
// as its stream lasts, unless the application neither takes nor extends an event for a whole ack
// deadline.
func (s *Subscription) Next(ctx context.Context) (*Event, error) { return s.next(ctx, 1) }

// next is like Next, for a caller that will take up to `accepted` events.
func (s *Subscription) next(ctx context.Context, accepted int) (*Event, error) {
	counted := 0
	defer s.prefetch.stopWaiting(&counted)
	for {
		e, err := s.prefetch.tryNext(&counted, accepted)
		if e != nil || err != nil {
			return e, err
		}
		select {
		case <-s.prefetch.arrived:
		case <-s.closed:
		case <-s.done:
			if e, err := s.prefetch.tryNext(&counted, 0); e != nil || err != nil {
				return e, err
			}
			return nil, s.failure()
		case <-ctx.Done():
			s.mu.Lock()
			defer s.mu.Unlock()
			return nil, rpcerr.Interrupted(ctx.Err(), cmp.Or(s.session.StreamErr(), s.notice))
		}
	}
}

// Notice returns the most recent reason that the server gave for not delivering events, such as a
// paused group. It returns nil if the server has given none since the last delivery.
func (s *Subscription) Notice() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.notice == nil {
		return nil
	}
	return s.notice
}

// NextBatch waits for one event, and returns it together with any further events that have already
// arrived. It returns at most limit events.
func (s *Subscription) NextBatch(ctx context.Context, limit int) ([]*Event, error) {
	first, err := s.next(ctx, min(max(limit, 1), s.options.Prefetch))
	if err != nil {
		return nil, err
	}
	batch := []*Event{first}
	s.mu.Lock()
	defer s.mu.Unlock()
	for now := time.Now(); len(batch) < limit; {
		e := s.prefetch.take(now)
		if e == nil {
			break
		}
		batch = append(batch, e)
	}
	s.prefetch.signal()
	return batch, nil
}

// failure returns the error that ended the subscription.
func (s *Subscription) failure() *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.session.Failure(); e != nil {
		return e
	}
	return rpcerr.Closed("the subscription")
}

// keepUnfinished saves unprocessed batches, so that the next call of Consume can continue with
// them. Until that call, the client does not extend their ack deadlines. If the call never comes,
// the deadlines expire and the cluster redelivers the events.
func (s *Subscription) keepUnfinished(batches [][]*Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unfinished = append(s.unfinished, batches...)
}

// takeUnfinished returns the batches that keepUnfinished has stored.
func (s *Subscription) takeUnfinished() (batches [][]*Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	batches, s.unfinished = s.unfinished, nil
	return batches
}

// A member leaves by ending a stream, which returns its events to the group. If that stream fails,
// the member opens another one as usual, and ends that.

const (
	// leaveTimeout is how long Close waits for the end of a stream. It allows for two silent nodes.
	leaveTimeout = 3 * membertime.NodeSilence
	// closeTimeout replaces leaveTimeout if no event depends on that end.
	closeTimeout = 250 * time.Millisecond
)

// Close leaves the group. Unacked events return to the group without a failure. Close waits until
// every ack is committed, and fails if ctx ends first. If no node confirms the return of the
// unacked events within 6 s, they wait for their ack deadlines.
func (s *Subscription) Close(ctx context.Context) error {
	s.mu.Lock()
	if !s.session.Closing() {
		s.session.Close()
		s.closedAt = time.Now()
		close(s.closed)
		s.inbox.notifyAllLost()
	}
	s.session.Wake()
	s.mu.Unlock()
	for s.unconfirmed() != nil { // releaseIfCloseWaits can add answers during a flush.
		if s.Flush(ctx) != nil {
			break // The unconfirmed acks are reported below.
		}
	}
	select {
	case <-s.done:
	case <-time.After(s.closeDelay()):
	case <-ctx.Done():
	}
	s.cancel()
	<-s.done
	if e := s.unconfirmed(); e != nil {
		if ctx.Err() != nil {
			return rpcerr.UnknownOutcome(e, rpcerr.Interrupted(ctx.Err(), e))
		}
		return e
	}
	return nil
}

// mustLeave reports whether events may wait for their deadlines unless a stream ends normally. The
// inbox cannot tell, because it lacks those that were lost with a stream. The caller must hold
// s.mu.
func (s *Subscription) mustLeave() bool { return s.prefetch.started }

// closeDelay returns how long Close waits for the end of the stream.
func (s *Subscription) closeDelay() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.mustLeave():
		return leaveTimeout
	case s.session.StreamErr() == nil:
		return closeTimeout
	}
	return 0
}
