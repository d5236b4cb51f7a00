package grpcapi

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
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These are the limits of a message of deliveries.
const (
	deliveriesCount = 1000
	deliveriesBytes = 1 << 20
)

// subscriber is a Subscribe stream. The handler's goroutine delivers events, and a second one
// receives messages. Each range with acks under way has another one. They send messages only
// while they hold sending.
type subscriber struct {
	server *eventsServer
	stream almanacv1.Events_SubscribeServer
	sub    Subscription
	acks   *acker
	held   held
	takes  largest // only the handler's goroutine uses it

	sending sync.Mutex
	ended   bool // the handler is about to return; guarded by sending

	mu      sync.Mutex
	surplus uint64 // credits from the client above the limit for deliveries under way
	granted int    // credits that the subscription has
	tells   bool   // the client reports the deliveries that its application has taken
	sent    uint64 // number of deliveries sent
	taken   uint64 // number of those that the application has taken
	// for each delivery that was refused for the client and not passed yet: how many were sent
	// before it
	skips []uint64
}

// Subscribe implements almanacv1.EventsServer.
func (s *eventsServer) Subscribe(stream almanacv1.Events_SubscribeServer) error {
	open, start, err := receiveOpen(stream)
	if err != nil {
		return s.status(err)
	}
	most, err := largestOf(stream.Context())
	if err != nil {
		return s.status(err)
	}
	as := events.NewGroup{Start: timeline.Start{Rule: start}}
	setPolicy(&as.Policy, open.GetPolicy())
	if mode := modeOf(open.GetMode()); mode != 0 {
		if set := as.Policy.Mode; set != 0 && set != mode {
			return s.status(fault.New(fault.Invalid, "the mode is %v, and that of the policy is %v",
				mode, set).WithRemedy("set one of them"))
		}
		as.Policy.Mode = mode
	}
	sub, err := s.events.Subscribe(stream.Context(), open.GetTopic(), open.GetGroup(), as)
	if err != nil {
		return s.status(err)
	}
	c := &subscriber{server: s, stream: stream, sub: sub, tells: open.GetTellsTaken(), takes: most}
	c.held.limit = s.limits.Credits
	if !c.tells {
		sub.AssumeTaken()
	}
	defer c.end()
	return s.status(c.run(open.GetCredits()))
}

// receiveOpen receives the first message.
func receiveOpen(stream almanacv1.Events_SubscribeServer) (*almanacv1.SubscribeOpen, timeline.StartRule, error) {
	first, err := stream.Recv()
	if errors.Is(err, io.EOF) {
		return nil, 0, fault.New(fault.Invalid, "the stream ended before it was opened").WithRemedy("send open first")
	}
	if err != nil {
		return nil, 0, err
	}
	open := first.GetOpen()
	if open == nil {
		return nil, 0, fault.New(fault.Invalid, "the first message is not open").WithRemedy("send open first")
	}
	if err := checkPolicy(open.GetPolicy()); err != nil {
		return nil, 0, err
	}
	switch open.GetStart() {
	case almanacv1.StartRule_START_RULE_UNSPECIFIED, almanacv1.StartRule_START_RULE_EARLIEST:
		return open, timeline.StartEarliest, nil
	case almanacv1.StartRule_START_RULE_LATEST:
		return open, timeline.StartLatest, nil
	}
	return nil, 0, fault.New(fault.Invalid, "start rule %d is unknown",
		open.GetStart()).WithRemedy("use earliest or latest")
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
		unwatch := context.AfterFunc(c.server.stopping, func() { stop(errStopping()) })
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
		c.suspect()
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
			c.took(r.Credit.GetTaken())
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
	if m.GetByMs() <= 0 || m.GetByMs() > day || len(m.GetPositions()) > c.server.limits.Credits {
		return fault.New(fault.Invalid, "%d deadlines cannot be moved by %d ms", len(m.GetPositions()), m.GetByMs()).
			WithRemedy("name up to %d events, and a time of up to a day", c.server.limits.Credits)
	}
	c.sub.Extend(base.Partition(m.GetPartition()), positions(m.GetPositions()),
		time.Duration(m.GetByMs())*time.Millisecond)
	return nil
}

// grant adds credits from the client. It passes only as many to the subscription as the limit
// allows.
func (c *subscriber) grant(n uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.surplus += min(uint64(n), math.MaxUint64-c.surplus)
	c.passOn()
}

// used subtracts the credits of n deliveries that are about to be sent.
func (c *subscriber) used(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sent += uint64(n)
	// else the subscription would remember all that it ever passed on
	if known := uint64(c.server.limits.Credits); !c.tells && c.sent > known {
		c.pass(c.sent - known)
	}
	c.granted -= n
	c.passOn()
}

// took handles the client's report of how many deliveries its application has taken.
func (c *subscriber) took(n uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.tells {
		c.pass(min(n, c.sent))
	}
}

// pass tells the subscription how many more deliveries the application has taken. Those that were
// refused for the client count as taken after all before them. mu is held.
func (c *subscriber) pass(taken uint64) {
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

// skipped gives the client the credit back of a delivery that was refused for it.
func (c *subscriber) skipped() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.granted--
	c.surplus++
	c.passOn()
	c.skips = append(c.skips, c.sent)
	c.pass(c.taken)
}

// suspect says that the application has taken the first event that the client has neither acked nor
// refused. The client died without a word, and that event may have killed it before the client
// could tell that it was taken.
func (c *subscriber) suspect() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if first, ok := c.held.first(); ok {
		c.pass(first + 1)
	}
}

// passOn passes credits to the subscription. mu is held.
func (c *subscriber) passOn() {
	room := max(0, c.server.limits.Credits-c.granted)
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
		if why := paused[c.sub.Pause()]; len(batch) == 0 && why != nil {
			if err := c.send(&almanacv1.SubscribeResponse{
				Response: &almanacv1.SubscribeResponse_Notice{Notice: c.server.message(why)},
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
	if len(batch) == 1 && batch[0].Event.Weight() > deliveriesBytes {
		return c.sendOne(ctx, &batch[0])
	}
	c.used(len(batch))
	c.held.add(batch)
	return c.send(deliveries(batch))
}

// paused are the notices to clients whose group gets nothing new.
var paused = map[wire.Pause]*fault.Error{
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
	for n < len(batch) && n < deliveriesCount {
		if size += batch[n].Event.Weight(); n > 0 && size > deliveriesBytes {
			break
		}
		n++
	}
	return n
}

func deliveries(batch []wire.Delivery) *almanacv1.SubscribeResponse {
	all := make([]struct {
		delivery almanacv1.Delivery
		position almanacv1.Position
	}, len(batch))
	list := make([]*almanacv1.Delivery, len(batch))
	for i := range batch {
		from, to, at := &batch[i], &all[i].delivery, &all[i].position
		at.DueMs, at.Sequence = from.Event.Position.DueMS, from.Event.Position.Seq
		to.Partition, to.Position, to.Attempt = uint32(from.Partition.Partition), at, from.Attempt
		to.Generation, to.Failures, to.DeadlineMs, to.Replayed = from.Generation, from.Failures, from.DeadlineMS,
			from.Replayed
		to.MessageId, to.OrderingKey, to.Payload = from.Event.MessageID, from.Event.OrderingKey, from.Event.Payload
		if n := len(from.Event.Headers); n > 0 {
			to.Headers = make([]*almanacv1.Header, n)
			for j := range from.Event.Headers {
				h := &from.Event.Headers[j]
				to.Headers[j] = &almanacv1.Header{Name: h.Name, Value: h.Value}
			}
		}
		list[i] = to
	}
	return &almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Deliveries{
		Deliveries: &almanacv1.Deliveries{Events: list},
	}}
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
