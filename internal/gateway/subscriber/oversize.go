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

// SizeLimit tracks the largest message that a subscriber's client accepts. The limit matters
// because an event must fit into one message, and a gRPC client closes the stream if a message is
// too large.
//
// If the client has not declared its limit, the server sends the first large event as a probe. The
// server delivers nothing else during the probe, so that no other event is lost if the stream
// closes. If the client does close the stream, the server sends no more large events on that
// connection.
type SizeLimit struct {
	bytes    int  // message size that the client is known to accept
	declared bool // true if the client declared the limit in the field `bytes`
	// rejectsLarge is set once the client has closed a stream because a message exceeded gRPC's
	// default size limit. All streams of a connection share the flag.
	rejectsLarge *atomic.Bool
}

// DefaultLargeEventDelay is the default of Options.LargeEventDelay.
const DefaultLargeEventDelay = time.Second

// limitedAddr is a client's network address with an added per-connection flag. The flag is set once
// the client has closed a stream because a message was too large.
type limitedAddr interface{ Limited() *atomic.Bool }

// SizeLimitOf returns the initial SizeLimit of the stream with context ctx. It uses the limit that
// the client declared, or else gRPC's default.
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

// sendOne sends a large delivery in a message of its own. If the message is known to exceed the
// client's receive limit, sendOne nacks the delivery instead.
func (c *subscriber) sendOne(ctx context.Context, d *wire.Delivery) error {
	m := c.deliveries([]wire.Delivery{*d})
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
	// If the client closed the stream without acking or nacking the event, assume that the event
	// exceeded the client's receive limit.
	if errors.Is(c.stream.Context().Err(), context.Canceled) && c.unacked.has(d) {
		c.sizeLimit.rejectsLarge.Store(true)
		c.nackDelivery(ctx, d, apimsg.TooLarge("the client closed its stream after being sent an event that", size,
			c.sizeLimit.bytes))
	}
	return err
}

// rejectDelivery nacks a delivery on the client's behalf, and notifies the client of the reason.
func (c *subscriber) rejectDelivery(ctx context.Context, d *wire.Delivery, cause *fault.Error) error {
	c.nackDelivery(ctx, d, cause)
	c.refundCredit()
	return c.send(&almanacv1.SubscribeResponse{
		Response: &almanacv1.SubscribeResponse_Notice{Notice: c.Message(cause)},
	})
}

// nackDelivery records a failed delivery, as if the client had nacked it. Other group members may
// then receive the event. If no member accepts the event, it moves to the dead-letter queue, with
// `cause` as its error.
func (c *subscriber) nackDelivery(ctx context.Context, d *wire.Delivery, cause *fault.Error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
	defer cancel()
	// If the nack fails, the event is still redelivered, like any delivery that is never acked.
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
