package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/acks"
	"github.com/almanacdb/almanac/client/internal/holds"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/session"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/client/internal/wire"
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
	// Member is this member's name in lists of running events. By default, they show its address.
	Member string
}

// Event is an event as a subscription receives it. Each redelivery produces a new Event.
type Event struct {
	Topic       string
	Partition   uint32
	Position    Position // the event's position in its partition; Position.DueMS is its due time
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	// Attempt counts the deliveries of this event to the group, including this one. The cluster may
	// not have recorded every delivery, so a value of 1 does not guarantee that this is the first
	// delivery.
	Attempt  uint32
	Replayed bool // the group had already processed this event, and a replay or redrive sent it again
	// Failures is the number of earlier deliveries that were nacked or missed their deadline. A new
	// step, sleep or wait resets it, once no other is in flight. A handler with concurrent steps
	// should therefore read it only before, inside or after them.
	Failures   uint32
	ReceivedAt time.Time // arrival time, by this machine's clock
	// Unanswered is the number of earlier deliveries whose member went away or missed the deadline.
	Unanswered uint32

	group      string
	groupID    uint64 // 0 if the node did not report it
	generation uint64 // the consumer group's generation, a number that increases each time the group is reset
	taken      uint64 // how many events the application received from the subscription before this one
}

// Lateness returns the time between the event's due time and its arrival at the client. It is
// negative if this machine's clock is behind the cluster's time.
func (e *Event) Lateness() time.Duration {
	return e.ReceivedAt.Sub(time.UnixMilli(e.Position.DueMS))
}

func (e *Event) id() wire.EventID {
	key := wire.AckKey{Partition: e.Partition, Generation: e.generation}
	return wire.EventID{AckKey: key, DueMS: e.Position.DueMS, Sequence: e.Position.Sequence}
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
		e := s.inbox.next(now)
		if e == nil {
			break
		}
		batch = append(batch, e)
	}
	s.prefetch.signal()
	return batch, nil
}

// Ack acknowledges that the application has processed the events. It is asynchronous:
// [Subscription.Flush] and [Subscription.Close] wait until the acks are committed. The client
// resends acks that are lost. A late ack also ends a later delivery of its event to this
// subscription, and the contexts of [Subscription.Hold] for that.
func (s *Subscription) Ack(events ...*Event) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.session.Err(); err != nil {
		return err
	}
	for _, e := range events {
		s.answer(e, nil)
	}
	return nil
}

// Flush waits until all acks so far are committed.
func (s *Subscription) Flush(ctx context.Context) error {
	s.mu.Lock()
	pending := s.acks.Unconfirmed()
	s.mu.Unlock()
	for _, a := range pending {
		if err := s.flushOne(ctx, a.EventID); err != nil {
			return err
		}
	}
	return nil
}

// flushOne waits until the cluster has confirmed the ack or nack of one event.
func (s *Subscription) flushOne(ctx context.Context, id wire.EventID) *Error {
	s.mu.Lock()
	confirmed, err := s.acks.Confirmation(id), s.session.Failure()
	s.mu.Unlock()
	if confirmed == nil {
		return nil
	}
	if err != nil {
		return err
	}
	select {
	case <-confirmed:
	case <-s.done:
		return s.unconfirmed()
	case <-ctx.Done():
		if e := s.unconfirmed(); e != nil {
			return rpcerr.UnknownOutcome(e, rpcerr.Interrupted(ctx.Err(), e))
		}
	}
	return nil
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

// unconfirmed returns an error if the server has not confirmed all acks.
func (s *Subscription) unconfirmed() *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.acks.Len() == 0 {
		return nil
	}
	e := &Error{
		Reason:  ReasonUnknownOutcome,
		Message: fmt.Sprintf("%d acks were not confirmed", s.acks.Len()),
		Remedy:  "expect the cluster to redeliver any event whose ack was not committed",
	}
	// Close itself cancels the stream, which explains nothing.
	if cause := s.session.Failure(); cause != nil && !errors.Is(cause, context.Canceled) {
		e.Reason = cause.Reason
		e.Message += ": " + cause.Message
		return rpcerr.Wrap(cause, e)
	}
	return e
}
