package subscriber

import (
	"context"
	"errors"
	"math"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// SizeLimit is what a subscriber's client takes. An event cannot be cut, and a client that gets one
// above its limit ends the stream. If it has not said what it takes, the server tries with the
// first large event. It sends nothing else meanwhile, so that no other event is lost with the
// stream, and remembers the result for the connection.
type SizeLimit struct {
	bytes        int          // it takes messages of this size
	declared     bool         // the client said so, and that it takes none above
	rejectsLarge *atomic.Bool // the client has ended a stream at a message above that
}

// DefaultLargeEventDelay is the default of Options.LargeEventDelay.
const DefaultLargeEventDelay = time.Second

// limitedAddr is the address of a connection that remembers something for the gateway.
type limitedAddr interface{ Limited() *atomic.Bool }

func SizeLimitOf(ctx context.Context) (SizeLimit, error) {
	l := SizeLimit{rejectsLarge: new(atomic.Bool)}
	if p, ok := peer.FromContext(ctx); ok {
		if c, ok := p.Addr.(limitedAddr); ok {
			l.rejectsLarge = c.Limited()
		}
	}
	var err error
	if l.bytes, l.declared, err = apimsg.RecvLimit(ctx); !l.declared {
		l.bytes = apimsg.DefaultRecvLimit
	}
	return l, err
}

// sendOne sends a message with a single delivery, or refuses the delivery for a client that would
// not take it.
func (c *subscriber) sendOne(ctx context.Context, d *wire.Delivery) error {
	m := apimsg.Deliveries([]wire.Delivery{*d})
	size := proto.Size(m)
	if size > c.sizeLimit.bytes && (c.sizeLimit.declared || c.sizeLimit.rejectsLarge.Load()) {
		return c.rejectDelivery(ctx, d, apimsg.TooLarge("an event", size, c.sizeLimit.bytes))
	}
	c.consumeCredits(1)
	c.unacked.add([]wire.Delivery{*d})
	err := c.send(m)
	if size <= c.sizeLimit.bytes {
		return err
	}
	if err == nil {
		select {
		case <-time.After(c.LargeEventDelay):
			c.sizeLimit.bytes = math.MaxInt
			return nil
		case <-ctx.Done():
		}
	}
	// The client broke the stream off, and has neither acked nor refused the event.
	if errors.Is(c.stream.Context().Err(), context.Canceled) && c.unacked.has(d) {
		c.sizeLimit.rejectsLarge.Store(true)
		c.nackDelivery(ctx, d, apimsg.TooLarge("the client ended its stream at an event that", size, c.sizeLimit.bytes))
	}
	return err
}

// rejectDelivery returns a delivery to the group as failed, and tells the client why it did not get it.
func (c *subscriber) rejectDelivery(ctx context.Context, d *wire.Delivery, cause *fault.Error) error {
	c.nackDelivery(ctx, d, cause)
	c.refundCredit()
	return c.send(&almanacv1.SubscribeResponse{
		Response: &almanacv1.SubscribeResponse_Notice{Notice: c.Message(cause)},
	})
}

// nackDelivery tells the group that a delivery has failed, as the client would with a nack. So other
// members may get the event, and if none takes it, it is among the dead letters, with the reason.
func (c *subscriber) nackDelivery(ctx context.Context, d *wire.Delivery, cause *fault.Error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
	defer cancel()
	// If this fails, the delivery counts as lost, and the event comes again.
	_, _ = c.Events.Settle(ctx, []timeline.SettleBatch{{
		Partition: d.Partition, Group: c.sub.Group().ID, Generation: d.Generation,
		Failures: []timeline.Failure{{
			Position: d.Event.Position,
			Kind:     timeline.FailureNack,
			Attempt:  d.Attempt,
			Error:    cause.Text + "; " + cause.Remedy,
		}},
	}})
}
