// Package subscriber runs one Subscribe stream of the almanac.v1 API. It applies credit-based flow
// control to deliveries, and batches the client's acks and nacks by range. It also handles events
// that exceed the client's receive limit. It does not decide which group member gets an event.
package subscriber

import (
	"context"
	"errors"
	"io"
	"math"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Events commits acks and nacks.
type Events interface {
	Settle(ctx context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error)
	RangeOf(ctx context.Context, p base.PartitionID) (base.RangeID, error)
}

// Options are the dependencies and limits that all streams of a node share.
type Options struct {
	Events Events
	// Message converts an error to a protobuf message, for use inside a response.
	Message func(error) *almanacv1.Error
	// Pace blocks while the client is above its rate limit; it may be nil. A stream calls it
	// between batches, so that it delays neither acks nor deliveries whose ack deadlines have
	// started.
	Pace func(ctx context.Context)
	// Stopping is cancelled when the node shuts down. Streams then end with the error
	// context.Cause(Stopping).
	Stopping context.Context
	// MaxCredits limits the deliveries in flight on a stream. If a client grants more credits, the
	// server keeps the excess for later.
	MaxCredits int
	// MaxPendingAcks is the maximum number of acked events per stream that the server has not
	// confirmed yet.
	MaxPendingAcks int
	// LargeEventDelay is how long the server pauses a stream after it first sends a large event on
	// it. An event is large if it exceeds gRPC's default size limit. If the stream is still open
	// after the pause, the server assumes that the client accepts large events.
	LargeEventDelay time.Duration
}

// Serve delivers the events of a subscription on a Subscribe stream, and closes the subscription
// before it returns. The caller must have received the stream's first message, the SubscribeOpen.
// Serve returns nil if the client half-closes the stream.
func Serve(
	o Options, stream almanacv1.Events_SubscribeServer, open *almanacv1.SubscribeOpen, limit SizeLimit,
	sub Subscription,
) error {
	c := &subscriber{Options: o, stream: stream, sub: sub, reportsTaken: open.GetTellsTaken(), sizeLimit: limit}
	c.unacked.limit, c.choseID = o.MaxCredits, open.GetMemberId() != 0
	c.lease = newLease(len(open.GetHeld()) > 0)
	c.sending = make(chan struct{}, 1)
	c.pongs = make(chan *almanacv1.SubscribePing, 1)
	if !c.reportsTaken {
		sub.AssumeTaken()
	}
	defer c.end()
	return c.run(open.GetCredits())
}

// Subscription is one member of a consumer group. It is the source of a stream's deliveries.
type Subscription interface {
	Topic() catalogue.Topic
	Group() catalogue.Group
	// Grant allows Next to return n more deliveries.
	Grant(n int)
	// Withdraw takes back up to n unused credits, and returns their number.
	Withdraw(n int) int
	// Limited reports whether the group has a limit on its rate or on its events in flight.
	Limited() bool
	// Next waits for at least one delivery, and returns as many deliveries as the credits allow. It
	// returns an empty batch to signal that the result of the Pause method has changed.
	Next(ctx context.Context) ([]wire.Delivery, error)
	// Pause returns the reason why a partition has stopped delivering new events to the group, if
	// one has.
	Pause() wire.Pause
	// Taken tells the subscription that the client has passed n more deliveries to its application.
	// Deliveries count in the order in which Next returned them. The ack deadlines of these n
	// deliveries start now.
	Taken(n int)
	// AssumeTaken tells the subscription not to expect calls of Taken, because the client does not
	// report its progress. The ack deadline of a delivery then starts as soon as Next returns the
	// delivery.
	AssumeTaken()
	// Extend moves the ack deadlines of deliveries from one range, and returns an outcome for each.
	Extend(ctx context.Context, claims []wire.Claim) ([]timeline.Outcome, error)
	// Member returns the member as leaders know it.
	Member() wire.Member
	// Ping handles a ping. It reports whether to respond, or returns an Unavailable error if the
	// member must continue on another stream.
	Ping(active bool) (pong bool, err error)
	// Detach is like Close, but leaves the deliveries to a member that can continue without this
	// subscription.
	Detach()
	// Close immediately returns all unacked deliveries to the group. A delivery that never reached
	// the client's application does not count as a delivery attempt.
	Close()
}

// subscriber is the state of one Subscribe stream. These goroutines share it:
//   - The gRPC handler's goroutine, which delivers events.
//   - A goroutine that receives the client's messages.
//   - A goroutine that sends pongs.
//   - One goroutine for each range that has acks in flight.
//
// A goroutine must hold the lock `sending` while it sends a message.
type subscriber struct {
	Options
	stream    almanacv1.Events_SubscribeServer
	sub       Subscription
	acks      *acker
	unacked   unackedSet
	sizeLimit SizeLimit // used only by the handler's goroutine
	choseID   bool      // the client has chosen its member ID
	lease     *lease
	pongs     chan *almanacv1.SubscribePing // capacity 1

	// sending is a lock. A mutex would stop the simulated time of tests while a send is blocked.
	sending chan struct{}
	ended   bool // the handler is about to return; guarded by c.sending

	mu           sync.Mutex
	surplus      uint64  // credits beyond MaxCredits that the client has granted; kept for later
	granted      int     // credits that the subscription has received but not yet used
	wanted       *uint64 // see almanacv1.SubscribeCredit
	reportsTaken bool    // the client reports when it passes deliveries to the application
	sent         uint64  // number of deliveries sent
	taken        uint64  // number of deliveries that the client has passed to the application
	// skips has one entry for each delivery that was skipped because it was too large for the
	// client. The entry is the value that c.sent had at that moment. advanceTaken removes the entry
	// once it has reported the delivery to Subscription.Taken.
	skips []uint64
}

// run delivers events. It returns nil if the client half-closes the stream, and an error if the
// server stops or something fails.
func (c *subscriber) run(credits uint32) error {
	ackCtx, stopAcks := context.WithCancel(c.stream.Context())
	defer stopAcks()
	c.acks = newAcker(ackCtx, c)
	err := c.sendOpened()
	var received error // why the receive loop ended; io.EOF if the client half-closed the stream
	if err == nil {
		c.grant(credits, nil)
		ctx, stop := context.WithCancelCause(c.stream.Context())
		unwatch := context.AfterFunc(c.Stopping, func() { stop(context.Cause(c.Stopping)) })
		go func() { stop(c.receive()) }()
		go c.sendPongs(ctx)
		err = c.deliver(ctx)
		received = context.Cause(ctx)
		unwatch()
		stop(nil)
	}
	left := errors.Is(received, io.EOF)
	if left || fault.KindOf(received) == fault.Stopped {
		c.acks.finish()
	}
	sentAway := auth.Lapsed(c.stream.Context()) || admission.WasCut(c.stream.Context()) || c.Stopping.Err() != nil ||
		fault.KindOf(received) == fault.Unavailable
	mayHaveMoved := c.choseID && c.lease.expired()
	mayReturn := sentAway || mayHaveMoved
	if !left && !mayReturn && c.stream.Context().Err() != nil {
		c.markFirstUnackedTaken()
	}
	if !left && mayReturn {
		c.sub.Detach()
	} else {
		c.sub.Close()
	}
	if left {
		return nil
	}
	stopAcks()
	c.acks.finish()
	if received != nil {
		return received
	}
	return err
}

func (c *subscriber) sendOpened() error {
	opened := &almanacv1.SubscribeOpened{
		Partitions:         c.sub.Topic().Partitions,
		AckTimeoutMs:       uint32(c.sub.Group().Policy.AckDeadlineMS),
		GroupId:            uint64(c.sub.Group().ID),
		KeepsEvents:        true,
		KeepsUntilDeadline: c.sub.Member().Roams(),
		Limited:            c.sub.Limited(),
	}
	return c.send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Opened{Opened: opened}})
}

// receive reads the client's messages until the stream ends, and returns the reason why it ended.
// The messages carry credits, acks, nacks and extensions of ack deadlines.
func (c *subscriber) receive() error {
	for {
		m, err := c.stream.Recv()
		if err != nil {
			return err
		}
		switch r := m.GetRequest().(type) {
		case *almanacv1.SubscribeRequest_Credit:
			c.reportTaken(r.Credit.GetTaken())
			c.grant(r.Credit.GetCredits(), r.Credit.Wanted)
		case *almanacv1.SubscribeRequest_Acks:
			for _, a := range r.Acks.GetAcks() {
				if err := c.acks.ack(a); err != nil {
					return err
				}
			}
		case *almanacv1.SubscribeRequest_Nacks:
			for _, n := range r.Nacks.GetNacks() {
				if err := c.acks.nack(n); err != nil {
					return err
				}
			}
		case *almanacv1.SubscribeRequest_Extend:
			if err := c.acks.extend(r.Extend); err != nil {
				return err
			}
		case *almanacv1.SubscribeRequest_Ping:
			if err := c.handlePing(r.Ping); err != nil {
				return err
			}
		default:
			return fault.New(fault.Invalid,
				"a message on an open Subscribe stream must set credit, acks, nacks, extend or ping").
				WithRemedy("set the field \"open\" only in the first message, and send only message types that this " +
					"server version supports")
		}
	}
}

// grant records that the client has granted n more credits. The subscription holds at most
// MaxCredits at a time, so grant keeps any excess for later.
func (c *subscriber) grant(n uint32, wanted *uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wanted = wanted
	c.surplus += min(uint64(n), math.MaxUint64-c.surplus)
	c.forwardCredits()
}

// consumeCredits subtracts the credits for n deliveries that are about to be sent.
func (c *subscriber) consumeCredits(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sent += uint64(n)
	// The subscription keeps state for each delivery until it learns that the application has
	// received the delivery. If the client never reports that, the state would grow without bound.
	// For such a client, assume that the application has received all but the last MaxCredits
	// deliveries.
	if known := uint64(c.MaxCredits); !c.reportsTaken && c.sent > known {
		c.advanceTaken(c.sent - known)
	}
	c.granted -= n
	c.forwardCredits()
}

// reportTaken handles a progress report from the client. The client has passed n deliveries to its
// application so far.
func (c *subscriber) reportTaken(n uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.reportsTaken {
		c.advanceTaken(min(n, c.sent))
	}
}

// advanceTaken records that the client's application has received `taken` deliveries in total. It
// reports the increase to the subscription. The caller must hold c.mu.
//
// The subscription also counts deliveries that were skipped because they were too large for the
// client. advanceTaken reports a skipped delivery as soon as it has reported all earlier ones.
func (c *subscriber) advanceTaken(taken uint64) {
	more := 0
	if taken > c.taken {
		more = int(taken - c.taken)
		c.taken = taken
	}
	for len(c.skips) > 0 && c.skips[0] <= c.taken {
		c.skips = c.skips[1:]
		more++
	}
	if more > 0 {
		c.sub.Taken(more)
	}
}

// refundCredit gives the client one credit back, after a delivery was rejected as too large for the
// client.
func (c *subscriber) refundCredit() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.granted--
	c.surplus++
	c.forwardCredits()
	c.skips = append(c.skips, c.sent)
	c.advanceTaken(c.taken)
}

// markFirstUnackedTaken records that the oldest unacked delivery reached the client's application,
// so that it counts as a delivery attempt. It is called when the client disconnects abruptly. The
// event may have crashed the client before the client could report receiving it.
func (c *subscriber) markFirstUnackedTaken() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if first, ok := c.unacked.first(); ok {
		c.advanceTaken(first + 1)
	}
}

// forwardCredits passes surplus credits to the subscription, until the subscription has MaxCredits
// or as many as the client wants. The caller must hold c.mu.
func (c *subscriber) forwardCredits() {
	limit := c.MaxCredits
	if c.wanted != nil {
		if limit = int(min(*c.wanted-min(*c.wanted, c.sent), uint64(limit))); c.granted > limit {
			n := c.sub.Withdraw(c.granted - limit)
			c.granted, c.surplus = c.granted-n, c.surplus+min(uint64(n), math.MaxUint64-c.surplus)
		}
	}
	room := max(0, limit-c.granted)
	n := int(min(c.surplus, uint64(room)))
	if n > 0 {
		c.surplus -= uint64(n)
		c.granted += n
		c.sub.Grant(n)
	}
}

// deliver sends deliveries and pause notices until ctx is cancelled or an error occurs.
func (c *subscriber) deliver(ctx context.Context) error {
	for toldLimited := c.sub.Limited(); ; {
		if c.Pace != nil {
			c.Pace(ctx)
		}
		batch, err := c.sub.Next(ctx)
		if err != nil {
			return err
		}
		if len(batch) == 0 && c.sub.Limited() && !toldLimited { // a client with a full buffer must return it
			if err := c.send(apimsg.Deliveries(nil)); err != nil {
				return err
			}
		}
		toldLimited = c.sub.Limited()
		if cause := pauseNotices[c.sub.Pause()]; len(batch) == 0 && cause != nil {
			if err := c.send(&almanacv1.SubscribeResponse{
				Response: &almanacv1.SubscribeResponse_Notice{Notice: c.Message(cause)},
			}); err != nil {
				return err
			}
		}
		for len(batch) > 0 {
			if ctx.Err() != nil {
				return ctx.Err() // the client half-closed the stream; the group gets the unsent events back
			}
			n := deliveriesIn(batch)
			if err := c.sendDeliveries(ctx, batch[:n]); err != nil {
				return err
			}
			batch = batch[n:]
		}
	}
}

func (c *subscriber) sendDeliveries(ctx context.Context, batch []wire.Delivery) error {
	if len(batch) == 1 && batch[0].Event.Weight() > apimsg.MaxDeliveryBytes {
		return c.sendOne(ctx, &batch[0])
	}
	c.consumeCredits(len(batch))
	c.unacked.add(batch)
	return c.send(c.deliveries(batch))
}

func (c *subscriber) deliveries(batch []wire.Delivery) *almanacv1.SubscribeResponse {
	m := apimsg.Deliveries(batch)
	apimsg.SetDeliveryIDs(m.GetDeliveries().GetEvents(), batch, c.sub.Group().ID, c.sub.Member())
	return m
}

// pauseNotices holds the notices that tell a client why its group receives no new events. There is
// one notice for each reason.
var pauseNotices = map[wire.Pause]*fault.Error{
	wire.Paused: fault.New(fault.Unavailable, "the group is paused").
		WithRemedy("resume it with `almanac group resume`; after a restore, replay the PostgreSQL outbox first"),
	wire.WindowFull: fault.New(fault.Busy,
		"the group's ack window is full: too many events were acked after one that is still unacked").
		WithRemedy("ack the oldest events, or raise the group's window"),
	wire.RetryFull: fault.New(fault.Busy,
		"the group's retry list is full: too many failed events are waiting for redelivery").
		WithRemedy("find out why the events fail, or raise the group's retry limit"),
	wire.MemoryFull: fault.New(fault.Busy, "a node has reached its memory limit for unacked events").
		WithRemedy("ack events sooner, prefetch fewer, or give the nodes more --memory"),
}

// deliveriesIn returns how many of the batch's leading deliveries fit into one message. The result
// is at least 1. The caller must not pass an empty batch.
func deliveriesIn(batch []wire.Delivery) int {
	n, size := 0, 0
	for n < len(batch) && n < apimsg.MaxDeliveries {
		if size += batch[n].Event.Weight(); n > 0 && size > apimsg.MaxDeliveryBytes {
			break
		}
		n++
	}
	return n
}

// send sends one message to the client. It blocks if the client is not reading.
func (c *subscriber) send(m *almanacv1.SubscribeResponse) error {
	c.sending <- struct{}{}
	defer func() { <-c.sending }()
	if c.ended {
		return fault.New(fault.Cancelled, "the stream has ended")
	}
	if batch := m.GetDeliveries(); batch != nil {
		batch.Limited = c.sub.Limited()
	}
	return c.stream.Send(m)
}

// end prevents further sends on the stream. gRPC forbids sending after the handler has returned,
// but the goroutine that receives the client's messages runs slightly longer than the handler.
func (c *subscriber) end() {
	c.sending <- struct{}{}
	defer func() { <-c.sending }()
	c.ended = true
}
