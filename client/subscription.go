package client

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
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

// ackKey identifies the events that can be batched into one ack.
type ackKey struct {
	partition  uint32
	generation uint64 // the consumer group's generation, a number that increases each time the group is reset
}

// eventID identifies an event within a subscription. It includes the consumer group's generation, a
// number that increases when the group is reset. An event that is redelivered after a reset
// therefore has a new ID, and is not dropped as a duplicate.
type eventID struct {
	ackKey
	position Position
}

func (e *Event) id() eventID { return eventID{ackKey{e.Partition, e.generation}, e.Position} }

// Subscription receives the due events of a topic as a member of a consumer group, with
// at-least-once delivery. If it loses its connection, it reconnects automatically, resends its
// unconfirmed acks, and claims the events that the application is processing.
//
// One goroutine owns the connection, and starts a sender goroutine for each stream.
type Subscription struct {
	c       *Client
	options SubscribeOptions
	life    context.Context // ends with the subscription
	cancel  context.CancelFunc

	arrived chan struct{} // signalled when the inbox has events
	wake    chan struct{} // signalled when the sender has work
	opened  chan struct{} // closed once the subscription has joined the group
	closed  chan struct{} // closed when the caller closes the subscription
	done    chan struct{} // closed when the connection's goroutine has ended

	mu        sync.Mutex
	inbox     inbox
	answers   answerSet
	groupID   uint64                 // ID of the joined group; 0 if no node has reported it
	extended  []extension            // deadline extensions that are waiting to be sent
	extending map[uint64][]extension // sent extensions that await confirmation, by ack ID
	lastAck   uint64
	ackPause  bool // acks are paused for backoff after a failure
	pauses    int  // number of consecutive times that the subscription has backed off
	started   bool // the application has called Next, so the server may deliver
	closing   bool
	closedAt  time.Time // when `closing` was set
	err       *Error    // why the subscription ended; nil while it runs or after Close
	streamErr *Error    // the error that explains why the subscription currently has no stream
	notice    *Error    // why the server last said it is not delivering events; cleared by the next delivery

	memberID           uint64            // identifies this member across its streams
	streams            uint32            // number of streams opened so far
	keepsEvents        bool              // see almanacv1.SubscribeOpened
	keepsUntilDeadline bool              // likewise
	node               *transport.Server // of the current or the last stream
	heartbeat          heartbeat
	reachedAllAt       time.Time // below feature level 6, when a pong last showed contact with all leaders
	silentOpenings     int       // number of nodes in a row that were silent before they opened their stream
	draining           bool      // the application takes no further events
	pool               poolState
	withheld           int  // number of free credits that the server must not get
	reporting          bool // a timer will set reportDue
	reportDue          bool // the server must be told how many events the application has taken

	updates    map[updateKey]*updateQueue
	unfinished [][]*Event // batches that Consume was still processing when it returned or panicked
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
	o.Policy = proto.CloneOf(o.Policy) // copied, because every reconnect resends the policy
	life, cancel := context.WithCancel(context.Background())
	s := &Subscription{
		c: e.c, options: o, life: life, cancel: cancel,
		arrived: make(chan struct{}, 1), wake: make(chan struct{}, 1),
		opened: make(chan struct{}), closed: make(chan struct{}), done: make(chan struct{}),
		inbox: inbox{
			held: map[eventID]*delivery{}, timeout: defaultAckTimeout,
			settled: settledAcks{limit: max(1000, 4*o.Prefetch), highest: map[ackKey]Position{}},
		},
		answers: newAnswerSet(), updates: map[updateKey]*updateQueue{}, extending: map[uint64][]extension{},
	}
	ctx, stop := e.c.pool.WithTimeout(ctx)
	defer stop()
	go s.run(life)
	select {
	case <-s.opened:
		return s, nil
	case <-s.done:
		cancel()
		return nil, s.failure()
	case <-ctx.Done():
		cancel()
		<-s.done
		s.mu.Lock()
		defer s.mu.Unlock()
		return nil, rpcerr.Interrupted(ctx.Err(), s.streamErr)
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
	defer s.stopWaiting(&counted)
	for {
		e, err := s.tryNext(&counted, accepted)
		if e != nil || err != nil {
			return e, err
		}
		select {
		case <-s.arrived:
		case <-s.closed:
		case <-s.done:
			if e, err := s.tryNext(&counted, 0); e != nil || err != nil {
				return e, err
			}
			return nil, s.failure()
		case <-ctx.Done():
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.streamErr == nil {
				return nil, rpcerr.Interrupted(ctx.Err(), s.notice)
			}
			return nil, rpcerr.Interrupted(ctx.Err(), s.streamErr)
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

// tryNext returns the next queued event without blocking, or nil if there is none. In that case,
// the caller waits for `accepted` events; see demand.await.
func (s *Subscription) tryNext(counted *int, accepted int) (*Event, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return nil, rpcerr.Closed("the subscription")
	}
	s.started = true
	now := time.Now()
	s.noteProgress(now)
	e := s.inbox.next(now)
	if e != nil {
		accepted = 0
	}
	s.inbox.demand.await(counted, accepted)
	if e != nil && !s.reporting {
		s.reporting = true
		time.AfterFunc(membertime.TakenReport, s.reportTaken)
	}
	s.signal()
	return e, nil
}

// noteProgress records that the application is active. That does not undo a stall, during which the
// queued events may have gone to other members. The caller must hold s.mu.
func (s *Subscription) noteProgress(now time.Time) {
	if s.inbox.stalled(now) {
		s.returnQueued()
	}
	s.inbox.progressAt = now
}

func (s *Subscription) reportTaken() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reporting, s.reportDue = false, true
	s.wakeSender()
}

// signal wakes a caller of Next if events are queued. It also wakes the sender goroutine if there
// are flow control credits to return to the server. The caller must hold s.mu.
func (s *Subscription) signal() {
	if len(s.inbox.queue) > 0 {
		select {
		case s.arrived <- struct{}{}:
		default:
		}
	}
	if s.freeCredits() > 0 || s.inbox.demand.limited {
		s.wakeSender()
	}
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
	s.signal()
	return batch, nil
}

// Ack acknowledges that the application has processed the events. It is asynchronous:
// [Subscription.Flush] and [Subscription.Close] wait until the acks are committed. The client
// resends acks that are lost. A late ack also ends a later delivery of its event to this
// subscription, and the contexts of [Subscription.Hold] for that.
func (s *Subscription) Ack(events ...*Event) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.endedErr(); err != nil {
		return err
	}
	for _, e := range events {
		s.answer(e, nil)
	}
	return nil
}

// endedErr returns an error if the subscription is closed or has failed. In both cases, events can
// no longer be acked. The caller must hold s.mu.
func (s *Subscription) endedErr() error {
	switch {
	case s.closing:
		return rpcerr.Closed("the subscription")
	case s.err != nil:
		return s.err
	}
	return nil
}

// Flush waits until all acks so far are committed.
func (s *Subscription) Flush(ctx context.Context) error {
	s.mu.Lock()
	pending := slices.Collect(maps.Keys(s.answers.unconfirmed))
	s.mu.Unlock()
	for _, id := range pending {
		if err := s.flushOne(ctx, id); err != nil {
			return err
		}
	}
	return nil
}

// flushOne waits until the cluster has confirmed the ack or nack of one event.
func (s *Subscription) flushOne(ctx context.Context, id eventID) *Error {
	s.mu.Lock()
	confirmed, err := s.answers.confirmation(id), s.err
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

// wakeSender signals the sender goroutine without blocking.
func (s *Subscription) wakeSender() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// failure returns the error that ended the subscription.
func (s *Subscription) failure() *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return s.err
	}
	return rpcerr.Closed("the subscription")
}

// unconfirmed returns an error if the server has not confirmed all acks.
func (s *Subscription) unconfirmed() *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.answers.empty() {
		return nil
	}
	e := &Error{
		Reason:  ReasonUnknownOutcome,
		Message: fmt.Sprintf("%d acks were not confirmed", len(s.answers.unconfirmed)),
		Remedy:  "expect the cluster to redeliver any event whose ack was not committed",
	}
	// Close itself cancels the stream, which explains nothing.
	if s.err != nil && !errors.Is(s.err, context.Canceled) {
		e.Reason = s.err.Reason
		e.Message += ": " + s.err.Message
		return rpcerr.Wrap(s.err, e)
	}
	return e
}
