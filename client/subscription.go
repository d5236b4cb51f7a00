package client

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// defaultPrefetch is the default of SubscribeOptions.Prefetch.
const defaultPrefetch = 1000

// Start says where a new group starts. It has no effect on a group that exists.
type Start uint8

// These are the places where a group can start.
const (
	Earliest Start = iota // the earliest event that is kept
	Latest                // after all events that are due now
)

// SubscribeOptions say which events to receive.
type SubscribeOptions struct {
	Topic, Group string
	Start        Start
	// Mode says whether the events of an ordering key come one after the other. A group that exists
	// must have the mode. If it is not set, a new group is shared.
	Mode almanacv1.GroupMode
	// Policy is that of a new group. A group that exists must have it in all fields that are set.
	// Nil: any.
	Policy *almanacv1.GroupPolicy
	// Prefetch is the largest number of events that are delivered and not acked. 0 means 1,000.
	Prefetch int
}

// Event is a delivery of an event.
type Event struct {
	Topic       string
	Partition   uint32
	Position    Position // DueMS is the due time
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	// number of this delivery to the group, as far as the cluster knows: 1 does not prove that it
	// is the first
	Attempt    uint32
	Replayed   bool      // the group had settled the event before, and somebody wants it handled again
	Failures   uint32    // how often the event was nacked, or not acked in time, before
	ReceivedAt time.Time // in the time of this machine's clock

	group      string
	groupID    uint64 // 0 if the node did not report it
	generation uint64 // of the group
	taken      uint64 // number of the events that the application had taken before, since the subscription began
}

// Lateness returns the time between the due time and the arrival here. It is negative if this
// machine's clock is behind the cluster's time.
func (e *Event) Lateness() time.Duration {
	return e.ReceivedAt.Sub(time.UnixMilli(e.Position.DueMS))
}

// ackKey says which events can share an ack.
type ackKey struct {
	partition  uint32
	generation uint64 // of the group, which rises when somebody resets it
}

// eventID identifies an event within a subscription. After a reset it is another one, to be handled
// again.
type eventID struct {
	ackKey
	position Position
}

func (e *Event) id() eventID { return eventID{ackKey{e.Partition, e.generation}, e.Position} }

// Subscription receives the due events of a topic as a member of a group, each at least once.
// If it loses its connection, it joins again by itself. It repeats acks that were not answered,
// and the cluster delivers events again that were not acked, here or to another member.
//
// One goroutine owns the connection. It starts a sender for each stream.
type Subscription struct {
	c       *Client
	options SubscribeOptions
	cancel  context.CancelFunc

	arrived chan struct{} // has a token if the inbox has events
	wake    chan struct{} // has a token if the sender has work
	opened  chan struct{} // closed once the subscription has joined the group
	closed  chan struct{} // closed when the caller closes the subscription
	done    chan struct{} // closed when the connection's goroutine has ended

	mu        sync.Mutex
	inbox     inbox
	unsettled map[eventID]settling // events that the caller acked or nacked and the server has not confirmed
	waiting   map[ackKey][]Position
	nacks     []ackBatch          // to be sent
	groupID   uint64              // of the group that the subscription joined; 0 if no node has reported it
	extended  []extension         // to be sent
	inFlight  map[uint64]ackBatch // by ack id
	busy      map[ackKey]int      // number of acks in flight
	lastAck   uint64
	ackPause  bool // acks wait after one that failed
	pauses    int  // number of such pauses in a row
	settled   chan struct{}
	started   bool // the application has asked for an event, so the server may send some
	closing   bool
	err       *Error // why the subscription ended; nil while it lives or if the caller closed it
	streamErr *Error // why there is no stream now
	notice    *Error // why the server delivers nothing, since the last delivery

	unfinished [][]*Event // batches that Consume took and left behind when it returned or panicked
}

// settling is an ack or a nack of one event.
type settling struct {
	attempt uint32 // the delivery that it is about
	nack    bool
}

// ackBatch is an ack or a nack.
type ackBatch struct {
	ackKey
	positions []Position
	attempts  []uint32 // one for each position
	nack      *NackOptions
}

// Subscribe joins a group and creates it if it is new. ctx limits only the time for joining.
// The subscription lives until you close it.
func (e *Events) Subscribe(ctx context.Context, o SubscribeOptions) (*Subscription, error) {
	if o.Prefetch <= 0 {
		o.Prefetch = defaultPrefetch
	}
	if e := checkText(&almanacv1.SubscribeOpen{Topic: o.Topic, Group: o.Group}); e != nil {
		return nil, e
	}
	o.Policy = proto.CloneOf(o.Policy) // every reconnect sends it again
	life, cancel := context.WithCancel(context.Background())
	s := &Subscription{
		c: e.c, options: o, cancel: cancel,
		arrived: make(chan struct{}, 1), wake: make(chan struct{}, 1),
		opened: make(chan struct{}), closed: make(chan struct{}), done: make(chan struct{}),
		inbox: inbox{
			held: map[eventID]*delivery{}, timeout: defaultAckTimeout,
			settled: settledAcks{limit: max(1000, 4*o.Prefetch), highest: map[ackKey]Position{}},
		},
		unsettled: map[eventID]settling{},
		waiting:   map[ackKey][]Position{}, inFlight: map[uint64]ackBatch{}, busy: map[ackKey]int{},
		settled: make(chan struct{}),
	}
	ctx, stop := e.c.withTimeout(ctx)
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
		return nil, contextError(ctx.Err(), s.streamErr)
	}
}

// Next waits for an event. Ack the event within 30 s, or the cluster delivers it again, here or to
// another member. Until you ack it, it uses one place of Prefetch. With the first call, events
// begin to come, and those that wait here for Next stay with this member as long as its connection
// lives.
func (s *Subscription) Next(ctx context.Context) (*Event, error) {
	for {
		e, err := s.tryNext()
		if e != nil || err != nil {
			return e, err
		}
		select {
		case <-s.arrived:
		case <-s.closed:
		case <-s.done:
			if e, err := s.tryNext(); e != nil || err != nil {
				return e, err
			}
			return nil, s.failure()
		case <-ctx.Done():
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.streamErr == nil {
				return nil, contextError(ctx.Err(), s.notice)
			}
			return nil, contextError(ctx.Err(), s.streamErr)
		}
	}
}

// Notice returns the last reason why the group got nothing, such as that somebody paused it; nil if
// there was none since the last delivery.
func (s *Subscription) Notice() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.notice == nil {
		return nil
	}
	return s.notice
}

// tryNext returns an event that waits, or nil.
func (s *Subscription) tryNext() (*Event, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return nil, errClosed("the subscription")
	}
	if !s.started {
		s.started = true
		s.inbox.credit += uint32(s.options.Prefetch)
	}
	e := s.inbox.next(time.Now())
	s.signal()
	return e, nil
}

// signal wakes a caller of Next if there are events, and the sender if there are credits to
// return. s.mu is held.
func (s *Subscription) signal() {
	if len(s.inbox.queue) > 0 {
		select {
		case s.arrived <- struct{}{}:
		default:
		}
	}
	if s.inbox.credit > 0 {
		s.wakeSender()
	}
}

// NextBatch waits for an event. It returns up to limit events that have arrived.
func (s *Subscription) NextBatch(ctx context.Context, limit int) ([]*Event, error) {
	first, err := s.Next(ctx)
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

// Ack tells the group that the events are done. It does not wait for that: Flush and Close do.
// The client repeats lost acks.
func (s *Subscription) Ack(events ...*Event) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.endedErr(); err != nil {
		return err
	}
	for _, e := range events {
		id := e.id()
		attempt := max(s.inbox.ack(id), e.Attempt)
		if was, ok := s.unsettled[id]; !ok || was.nack {
			s.unsettled[id] = settling{attempt: attempt}
			s.waiting[id.ackKey] = append(s.waiting[id.ackKey], id.position)
		}
	}
	s.wakeSender()
	return nil
}

// endedErr returns an error if nothing can be acked any more. s.mu is held.
func (s *Subscription) endedErr() error {
	switch {
	case s.closing:
		return errClosed("the subscription")
	case s.err != nil:
		return s.err
	}
	return nil
}

// Flush waits until all acks so far are committed.
func (s *Subscription) Flush(ctx context.Context) error {
	for {
		s.mu.Lock()
		left, settled, err := len(s.unsettled), s.settled, s.err
		s.mu.Unlock()
		if left == 0 {
			return nil
		}
		if err != nil {
			return err
		}
		select {
		case <-settled:
		case <-s.done:
			if err := s.unconfirmed(); err != nil {
				return err
			}
		case <-ctx.Done():
			if e := s.unconfirmed(); e != nil {
				return unknownOutcome(e, contextError(ctx.Err(), e))
			}
		}
	}
}

// closeTimeout is how long Close waits for the server to confirm that it returned the remaining
// events to the group.
const closeTimeout = 250 * time.Millisecond

// Close leaves the group. Events that you have not acked return to the group at once. Close
// waits until every ack is committed, and fails if ctx ends before.
func (s *Subscription) Close(ctx context.Context) error {
	s.mu.Lock()
	if !s.closing {
		s.closing = true
		close(s.closed)
	}
	s.wakeSender()
	s.mu.Unlock()
	// Ignore the result: the code after done reports acks that are still open.
	_ = s.Flush(ctx)
	s.mu.Lock()
	connected := s.streamErr == nil
	s.mu.Unlock()
	if connected && ctx.Err() == nil {
		t := time.NewTimer(closeTimeout)
		select {
		case <-s.done:
		case <-t.C:
		case <-ctx.Done():
		}
		t.Stop()
	}
	s.cancel()
	<-s.done
	if e := s.unconfirmed(); e != nil {
		if ctx.Err() != nil {
			return unknownOutcome(e, contextError(ctx.Err(), e))
		}
		return e
	}
	return nil
}

// wakeSender wakes the sender.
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
	return errClosed("the subscription")
}

// unconfirmed returns an error if the server has not confirmed all acks.
func (s *Subscription) unconfirmed() *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.unsettled) == 0 {
		return nil
	}
	e := &Error{
		Reason:  ReasonUnknownOutcome,
		Message: fmt.Sprintf("%d acks were not confirmed", len(s.unsettled)),
		Remedy:  "events whose acks were not committed are delivered again",
	}
	if s.err != nil {
		e.Reason, e.Message, e.cause = s.err.Reason, e.Message+": "+s.err.Message, s.err
	}
	return e
}
