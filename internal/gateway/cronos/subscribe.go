package cronos

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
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
	// groupOffset is the start offset that continues at the group's own position.
	groupOffset = -1
	// idleInterval is how often a stream without partitions checks its topic.
	idleInterval = time.Second
)

// member is one call of Subscribe.
type member struct {
	*subscription.Subscription
	server *Server
	client cronosdb.EventService_SubscribeServer
	name   groupName
	number uint64 // see members
	skip   *skip  // nil unless the start offset skips events
	packs  bool   // see settings.batches
	// singles counts down the first events, which are not packed. A crashed client's events return
	// first and look new, and a crash is charged only to the first event of a message.
	singles int
	// unconstrained is set if the group has no order and no flow limits.
	unconstrained bool
}

// Subscribe implements cronosdb.EventServiceServer. It reads only the first request, so deliveries
// continue after the client has closed its side of the stream.
func (s *eventServer) Subscribe(client cronosdb.EventService_SubscribeServer) error {
	return s.serveStream(client, func(ctx context.Context) error {
		r, err := receiveFirst(ctx, client)
		if err != nil {
			return err
		}
		topic, err := s.ensureTopic(ctx, r.Topic, r.PartitionId)
		if err != nil {
			return err
		}
		partitions := topic.partitionsOf(r.PartitionId)
		if len(partitions) == 0 {
			return s.idle(ctx, client, &topic.Topic)
		}
		sub, err := s.subscribe(ctx, r, &topic, partitions)
		if err != nil {
			return err
		}
		defer sub.Close()
		sub.client = client
		s.members.add(sub)
		defer s.members.remove(sub)
		err = client.SendHeader(nil) // tells the client that it has joined
		for err == nil {
			err = sub.deliver(ctx)
		}
		return err
	})
}

// idle serves a stream for which the topic has no partition. It ends when the topic is deleted,
// because a new topic of that name may have more partitions.
func (s *Server) idle(ctx context.Context, client cronosdb.EventService_SubscribeServer, t *catalogue.Topic) error {
	if err := client.SendHeader(nil); err != nil {
		return err
	}
	for ticks := time.Tick(idleInterval); ; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-ticks:
		}
		now, err := s.events.Topic(ctx, t.Name)
		if fault.KindOf(err) == fault.NotFound || (err == nil && now.ID != t.ID) {
			return fault.New(fault.NotFound, "topic %q was deleted", t.Name)
		}
	}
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
		case r.StartOffset < groupOffset:
			return nil, fault.New(fault.Invalid, "start_offset must not be below -1")
		}
		return r, cmp.Or(catalogue.CheckName("group", r.ConsumerGroup), checkStartOffset(r.StartOffset))
	}
}

func (s *eventServer) subscribe(
	ctx context.Context, r *cronosdb.SubscribeRequest, topic *topicView, partitions []base.Partition,
) (*member, error) {
	group, created, err := s.events.EnsureGroup(ctx, &topic.Topic, r.ConsumerGroup,
		events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}})
	if err != nil {
		return nil, err
	}
	sub := &member{server: s.Server, name: groupName{topic.Name, group.Name}}
	sub.unconstrained = isUnconstrained(&group.Policy)
	// A missed deadline fails all events of a message, so each needs a further attempt on its own.
	sub.packs = topic.settings.batches && group.Policy.MaxAttempts > 1
	sub.skip, err = s.newSkip(ctx, topic.Name, partitions, r.StartOffset, &group, created)
	if err != nil {
		return nil, err
	}
	scope := subscription.Scope{
		Partitions: partitions, Window: min(cmp.Or(int(r.MaxBufferSize), defaultWindow), maxWindow),
	}
	sub.Subscription, err = s.events.Join(ctx, topic.Topic, group, scope)
	if err != nil {
		return nil, err
	}
	if !created {
		sub.singles = scope.Window
	}
	sub.Grant(scope.Window)
	return sub, nil
}

func isUnconstrained(p *timeline.Policy) bool { return p.Mode != timeline.Ordered && !p.LimitsFlow() }

// deliver sends the next deliveries. The window limits them, so their credits are granted again at
// once.
func (s *member) deliver(ctx context.Context) error {
	batch, err := s.Next(ctx)
	if err != nil || len(batch) == 0 {
		return err
	}
	group := s.Group()
	var skipped []timeline.SettleBatch
	sent := batch[:0]
	for rest := batch; len(rest) > 0; {
		n := 1
		if s.skips(&rest[0]) {
			skipped = addSnooze(skipped, group.ID, &rest[0], s.skip.snooze(s.server.opts.Now()))
		} else {
			message := s.nextMessage(group.ID, rest)
			if err := s.client.Send(message); err != nil {
				return err
			}
			n = max(1, len(message.Batch))
			sent = append(sent, rest[:n]...)
		}
		s.Taken(n) // starts the ack deadlines
		rest = rest[n:]
	}
	s.server.opts.Metrics.CountDelivered(s.name.topic, group.Name, apimsg.Deliveries(sent).GetDeliveries())
	if len(skipped) > 0 {
		// If this fails, the events return after their ack deadline, and are skipped again. It
		// outlasts the stream, so that no snooze arrives after another member has got the event.
		_, _ = s.server.events.Settle(s.server.stopping, skipped)
	}
	s.Grant(len(batch))
	return nil
}

func (s *member) skips(d *wire.Delivery) bool { return s.skip != nil && s.skip.covers(d) }
