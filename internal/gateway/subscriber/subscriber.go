// Package subscriber runs one Subscribe stream of the almanac.v1 API. It implements credit-based
// flow control of deliveries, batches the client's acks and nacks by range, and handles events that
// exceed the client's receive limit. It does not know how a group's events are dispatched.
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
	// Message converts an error for use inside a response.
	Message func(error) *almanacv1.Error
	// Stopping ends when the node shuts down. Its cause is the error with which streams then end.
	Stopping context.Context
	// MaxCredits limits the deliveries in flight on a stream. Further credits are held back.
	MaxCredits int
	// MaxPendingAcks limits the events whose acks have no response yet.
	MaxPendingAcks int
	// LargeEventDelay is how long a stream must survive its first large event before the server
	// assumes that the client accepts such events.
	LargeEventDelay time.Duration
}

// Serve delivers the events of sub on a stream whose first message was open, and closes sub. It
// returns nil if the client half-closes the stream.
func Serve(
	o Options, stream almanacv1.Events_SubscribeServer, open *almanacv1.SubscribeOpen, limit SizeLimit,
	sub Subscription,
) error {
	c := &subscriber{Options: o, stream: stream, sub: sub, reportsTaken: open.GetTellsTaken(), sizeLimit: limit}
	c.unacked.limit = o.MaxCredits
	if !c.reportsTaken {
		sub.AssumeTaken()
	}
	defer c.end()
	return c.run(open.GetCredits())
}

// Subscription is a member of a group.
type Subscription interface {
	Topic() catalogue.Topic
	Group() catalogue.Group
	// Grant allows Next to return n more deliveries.
	Grant(n int)
	// SetDemand allows Next to return n deliveries in all, and no more. It is for clients that ask
	// anew each time, in place of Grant.
	SetDemand(n int)
	// Next waits for at least one delivery and returns as many as the credits allow. It returns
	// none when Pause has changed.
	Next(ctx context.Context) ([]wire.Delivery, error)
	// Pause says why the group gets nothing new of some partition.
	Pause() wire.Pause
	// Taken says that the client's application has taken the next n deliveries that Next
	// returned. From then on the time to ack them runs.
	Taken(n int)
	// AssumeTaken says that the client does not tell what its application takes. So the time to ack
	// runs as soon as Next returns a delivery.
	AssumeTaken()
	// Extend asks for more time to ack deliveries of a partition.
	Extend(p base.Partition, positions []base.Position, by time.Duration)
	// Close returns all unacked deliveries to the group at once. Those that the application has not
	// taken don't count.
	Close()
}

// subscriber is a Subscribe stream. The handler's goroutine delivers events, and a second one
// receives messages. Each range with acks under way has another one. They send messages only
// while they hold sending.
type subscriber struct {
	Options
	stream    almanacv1.Events_SubscribeServer
	sub       Subscription
	acks      *acker
	unacked   unackedSet
	sizeLimit SizeLimit // only the handler's goroutine uses it

	sending sync.Mutex
	ended   bool // the handler is about to return; guarded by sending

	mu           sync.Mutex
	surplus      uint64 // credits from the client above the limit for deliveries under way
	granted      int    // credits that the subscription has
	reportsTaken bool   // the client reports the deliveries that its application has taken
	sent         uint64 // number of deliveries sent
	taken        uint64 // number of those that the application has taken
	// for each delivery that was refused for the client and not passed yet: how many were sent
	// before it
	skips []uint64
}

// run delivers events. It returns nil if the client half-closes the stream, and an error if the
// server stops or something fails.
func (c *subscriber) run(credits uint32) error {
	ackCtx, stopAcks := context.WithCancel(c.stream.Context())
	defer stopAcks()
	c.acks = newAcker(ackCtx, c)
	topic := c.sub.Topic()
	err := c.send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Opened{
		Opened: &almanacv1.SubscribeOpened{
			Partitions:   topic.Partitions,
			AckTimeoutMs: uint32(c.sub.Group().Policy.AckDeadlineMS),
			GroupId:      uint64(c.sub.Group().ID),
		},
	}})
	var received error // why receiving ended; io.EOF if the client half-closed the stream
	if err == nil {
		c.grant(credits)
		ctx, stop := context.WithCancelCause(c.stream.Context())
		unwatch := context.AfterFunc(c.Stopping, func() { stop(context.Cause(c.Stopping)) })
		go func() { stop(c.receive()) }()
		err = c.deliver(ctx)
		received = context.Cause(ctx)
		unwatch()
		stop(nil)
	}
	left := errors.Is(received, io.EOF)
	if left || fault.KindOf(received) == fault.Stopped {
		c.acks.finish()
	}
	if !left && c.stream.Context().Err() != nil {
		c.markFirstUnackedTaken()
	}
	c.sub.Close()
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

// receive handles credits and acks until the stream ends, and returns why it ended.
func (c *subscriber) receive() error {
	for {
		m, err := c.stream.Recv()
		if err != nil {
			return err
		}
		switch r := m.GetRequest().(type) {
		case *almanacv1.SubscribeRequest_Credit:
			c.reportTaken(r.Credit.GetTaken())
			c.grant(r.Credit.GetCredits())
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
			if err := c.extend(r.Extend); err != nil {
				return err
			}
		default:
			return fault.New(fault.Invalid, "a message is neither credit, acks, nacks nor extend").
				WithRemedy("send open once, at first, and nothing else that this version does not know")
		}
	}
}

// extend asks for more time for deliveries.
func (c *subscriber) extend(m *almanacv1.SubscribeExtend) error {
	const day = 24 * 3600 * 1000
	if m.GetByMs() <= 0 || m.GetByMs() > day || len(m.GetPositions()) > c.MaxCredits {
		return fault.New(fault.Invalid, "%d deadlines cannot be moved by %d ms", len(m.GetPositions()), m.GetByMs()).
			WithRemedy("name up to %d events, and a time of up to a day", c.MaxCredits)
	}
	c.sub.Extend(base.Partition(m.GetPartition()), apimsg.Positions(m.GetPositions()),
		time.Duration(m.GetByMs())*time.Millisecond)
	return nil
}

// grant adds credits from the client. It passes only as many to the subscription as the limit
// allows.
func (c *subscriber) grant(n uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.surplus += min(uint64(n), math.MaxUint64-c.surplus)
	c.forwardCredits()
}

// consumeCredits subtracts the credits of n deliveries that are about to be sent.
func (c *subscriber) consumeCredits(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sent += uint64(n)
	// else the subscription would remember all that it ever passed on
	if known := uint64(c.MaxCredits); !c.reportsTaken && c.sent > known {
		c.advanceTaken(c.sent - known)
	}
	c.granted -= n
	c.forwardCredits()
}

// reportTaken handles the client's report of how many deliveries its application has taken.
func (c *subscriber) reportTaken(n uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.reportsTaken {
		c.advanceTaken(min(n, c.sent))
	}
}

// advanceTaken tells the subscription how many more deliveries the application has taken. Those that were
// refused for the client count as taken after all before them. mu is held.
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

// refundCredit gives the client the credit back of a delivery that was refused for it.
func (c *subscriber) refundCredit() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.granted--
	c.surplus++
	c.forwardCredits()
	c.skips = append(c.skips, c.sent)
	c.advanceTaken(c.taken)
}

// markFirstUnackedTaken says that the application has taken the first event that the client has neither acked nor
// refused. The client died without a word, and that event may have killed it before the client
// could tell that it was taken.
func (c *subscriber) markFirstUnackedTaken() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if first, ok := c.unacked.first(); ok {
		c.advanceTaken(first + 1)
	}
}

// forwardCredits passes credits to the subscription. mu is held.
func (c *subscriber) forwardCredits() {
	room := max(0, c.MaxCredits-c.granted)
	n := int(min(c.surplus, uint64(room)))
	if n > 0 {
		c.surplus -= uint64(n)
		c.granted += n
		c.sub.Grant(n)
	}
}

// deliver sends deliveries until ctx ends or something fails.
func (c *subscriber) deliver(ctx context.Context) error {
	for {
		batch, err := c.sub.Next(ctx)
		if err != nil {
			return err
		}
		if cause := pauseNotices[c.sub.Pause()]; len(batch) == 0 && cause != nil {
			if err := c.send(&almanacv1.SubscribeResponse{
				Response: &almanacv1.SubscribeResponse_Notice{Notice: c.Message(cause)},
			}); err != nil {
				return err
			}
		}
		for len(batch) > 0 {
			if ctx.Err() != nil {
				return ctx.Err() // the client half-closed the stream, so the rest returns to the group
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
	return c.send(apimsg.Deliveries(batch))
}

// pauseNotices are the notices to clients whose group gets nothing new.
var pauseNotices = map[wire.Pause]*fault.Error{
	wire.Paused: fault.New(fault.Unavailable, "the group is paused").
		WithRemedy("let it go on with `almanac group resume`"),
	wire.WindowFull: fault.New(fault.Busy, "too many events are acked above one that is not").
		WithRemedy("ack the oldest events, or raise the group's window"),
	wire.RetryFull: fault.New(fault.Busy, "too many events of the group are to be tried again").
		WithRemedy("see why they fail, or raise the group's retry limit"),
	wire.MemoryFull: fault.New(fault.Busy, "a node has no memory for more events that are not acked").
		WithRemedy("ack events sooner, prefetch fewer, or give the nodes more --memory"),
}

// deliveriesIn returns how many deliveries of a batch fit into one message. The batch is not
// empty.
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

// send sends one message. It blocks while the client does not read.
func (c *subscriber) send(m *almanacv1.SubscribeResponse) error {
	c.sending.Lock()
	defer c.sending.Unlock()
	if c.ended {
		return fault.New(fault.Cancelled, "the stream has ended")
	}
	return c.stream.Send(m)
}

// end stops the receiver from sending. The receiver lives slightly longer than the handler.
func (c *subscriber) end() {
	c.sending.Lock()
	defer c.sending.Unlock()
	c.ended = true
}
