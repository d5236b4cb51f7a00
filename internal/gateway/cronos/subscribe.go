package cronos

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	defaultWindow = 1000
	maxWindow     = 10_000
	// latestOffset starts a new group after the events that are already due.
	latestOffset = -1
)

// member is one call of Subscribe.
type member struct {
	*subscription.Subscription
	server *Server
	client cronosdb.EventService_SubscribeServer
	skip   *skip // nil unless the stream has created its group at a positive offset
}

// Subscribe implements cronosdb.EventServiceServer. It reads only the first request, so deliveries
// continue after the client has closed its side of the stream.
func (s *eventServer) Subscribe(client cronosdb.EventService_SubscribeServer) error {
	return s.serveStream(client, func(ctx context.Context) error {
		r, err := receiveFirst(ctx, client)
		if err != nil {
			return err
		}
		sub, err := s.subscribe(ctx, r)
		if err != nil {
			return err
		}
		defer sub.Close()
		for sub.client = client; err == nil; {
			err = sub.deliver(ctx)
		}
		return err
	})
}

func receiveFirst(
	ctx context.Context, client cronosdb.EventService_SubscribeServer,
) (*cronosdb.SubscribeRequest, error) {
	var r *cronosdb.SubscribeRequest
	received := make(chan error, 1)
	go func() { // so that a silent client does not delay a shutdown
		var err error
		r, err = client.Recv()
		received <- err
	}()
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case err := <-received:
		switch {
		case errors.Is(err, io.EOF):
			return nil, fault.New(fault.Invalid, "the stream ended before its first message").
				WithRemedy("send a message with consumer_group and topic")
		case err != nil:
			return nil, err
		case r.MaxBufferSize < 0:
			return nil, fault.New(fault.Invalid, "max_buffer_size must not be negative")
		case r.StartOffset < latestOffset:
			return nil, fault.New(fault.Invalid, "start_offset must not be below -1")
		}
		return r, catalogue.CheckName("group", r.ConsumerGroup)
	}
}

func (s *eventServer) subscribe(ctx context.Context, r *cronosdb.SubscribeRequest) (*member, error) {
	topic, err := s.ensureTopic(ctx, r.Topic, r.PartitionId)
	if err != nil {
		return nil, err
	}
	start := timeline.Start{Rule: timeline.StartEarliest}
	if r.StartOffset == latestOffset {
		start.Rule = timeline.StartLatest
	}
	scope := subscription.Scope{Window: min(cmp.Or(int(r.MaxBufferSize), defaultWindow), maxWindow)}
	scope.Partition, _ = partitionOf(&topic, r.PartitionId) // ensureTopic has checked it
	skip, err := s.newSkip(ctx, &topic, scope.Partition, r.StartOffset)
	if err != nil {
		return nil, err
	}
	group, created, err := s.events.EnsureGroup(ctx, &topic, r.ConsumerGroup, events.NewGroup{Start: start})
	if err != nil {
		return nil, err
	}
	sub := &member{server: s.Server}
	if created && skip != nil {
		if err := s.limitSkip(ctx, skip); err != nil {
			return nil, err
		}
		sub.skip = skip
	}
	if sub.Subscription, err = s.events.Join(ctx, topic, group, scope); err != nil {
		return nil, err
	}
	sub.Grant(scope.Window)
	return sub, nil
}

// deliver sends the next deliveries. The window limits them, so their credits are granted again at
// once.
func (s *member) deliver(ctx context.Context) error {
	batch, err := s.Next(ctx)
	if err != nil || len(batch) == 0 {
		return err
	}
	topic, group := s.Topic().Name, s.Group()
	var skipped []timeline.SettleBatch
	sent := batch[:0]
	for _, d := range batch {
		if s.skip != nil && s.skip.covers(&d) {
			skipped = addAck(skipped, &group, &d)
		} else if err := s.client.Send(&cronosdb.Delivery{
			Event:      eventOf(topic, d.Partition.Partition, &d.Event),
			DeliveryId: deliveryID{apimsg.IDOf(&d, group.ID).String(), topic, group.Name}.String(),
			Attempt:    int32(d.Attempt), AckTimeoutMs: int32(min(d.DeadlineMS, math.MaxInt32)),
		}); err != nil {
			return err
		} else {
			sent = append(sent, d)
		}
		s.Taken(1) // starts the ack deadline
	}
	s.server.opts.Metrics.CountDelivered(topic, group.Name, apimsg.Deliveries(sent).GetDeliveries())
	if len(skipped) > 0 {
		// If this fails, the events return after their ack deadline, and are skipped again.
		_, _ = s.server.events.Settle(ctx, skipped)
	}
	s.Grant(len(batch))
	return nil
}

// addAck adds the ack of a delivery to a list of batches.
func addAck(list []timeline.SettleBatch, group *catalogue.Group, d *wire.Delivery) []timeline.SettleBatch {
	if n := len(list); n == 0 || list[n-1].Partition != d.Partition || list[n-1].Generation != d.Generation {
		list = append(list, timeline.SettleBatch{Partition: d.Partition, Group: group.ID, Generation: d.Generation})
	}
	b := &list[len(list)-1]
	b.Acks, b.Attempts = append(b.Acks, d.Event.Position), append(b.Attempts, d.Attempt)
	return list
}
