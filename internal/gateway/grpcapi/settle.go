package grpcapi

import (
	"context"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Settle implements almanacv1.EventsServer.
func (s *eventsServer) Settle(ctx context.Context, r *almanacv1.SettleRequest) (*almanacv1.SettleResponse, error) {
	resp, err := s.settle(ctx, r)
	return resp, s.status(err)
}

func (s *eventsServer) settle(ctx context.Context, r *almanacv1.SettleRequest) (*almanacv1.SettleResponse, error) {
	if n := len(r.Settlements); n > s.limits.PublishEvents {
		return nil, fault.New(fault.TooLarge, "%d events in one request exceed the limit of %d",
			n, s.limits.PublishEvents).
			WithRemedy("ack or nack them in several requests")
	}
	topic, err := topicNamed(ctx, s.events, r.Topic)
	if err != nil {
		return nil, err
	}
	groups, err := s.groups.List(ctx, r.Topic)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(groups, func(g catalogue.Group) bool { return g.Name == r.Group && !g.Deleted })
	if i < 0 {
		return nil, fault.New(fault.NotFound, "topic %q has no group %q", r.Topic, r.Group)
	}
	x := settleBatcher{topic: topic.ID, group: groups[i].ID, batches: make(map[settleBatchKey]*settledBatch)}
	resp := &almanacv1.SettleResponse{Results: make([]*almanacv1.Settled, len(r.Settlements))}
	for i, m := range r.Settlements {
		resp.Results[i] = &almanacv1.Settled{}
		if err := x.add(i, m); err != nil {
			resp.Results[i].Error = s.message(err)
		}
	}
	for _, b := range x.order {
		outcomes, err := s.events.Settle(ctx, []timeline.SettleBatch{b.SettleBatch})
		if err == nil && len(outcomes) != len(b.indexes) {
			err = fault.New(fault.UnknownOutcome,
				"the outcome of the acks and nacks is unknown: the node got %d results for %d events",
				len(outcomes), len(b.indexes))
		}
		for i, at := range b.indexes {
			if err != nil {
				resp.Results[at].Error = s.message(err)
			} else {
				resp.Results[at].Outcome = apimsg.AckOutcomes[outcomes[i]]
			}
		}
	}
	return resp, nil
}

// settleBatcher groups the acks and nacks of a Settle request into batches.
type settleBatcher struct {
	topic   base.TopicID
	group   base.GroupID
	batches map[settleBatchKey]*settledBatch
	order   []*settledBatch
}

// settleBatchKey holds the properties that all acks or nacks of one batch share.
type settleBatchKey struct {
	partition  base.Partition
	generation uint64
	nack       bool
}

type settledBatch struct {
	timeline.SettleBatch
	indexes []int // for each ack or nack in the batch, its index in the request
}

func (x *settleBatcher) add(i int, m *almanacv1.Settlement) error {
	id, err := apimsg.ParseDeliveryID(m.GetId())
	if err != nil {
		return err
	}
	if id.Partition.Topic != x.topic || id.Group != x.group {
		return fault.New(fault.Invalid, "the delivery ID belongs to a different topic or group").
			WithRemedy("specify the topic and group from which the event was received")
	}
	key := settleBatchKey{id.Partition.Partition, id.Generation, m.Error != nil || m.DelayMs != nil}
	b := x.batches[key]
	if b == nil {
		b = &settledBatch{
			SettleBatch: timeline.SettleBatch{Partition: id.Partition, Group: id.Group, Generation: id.Generation},
		}
	}
	if key.nack {
		at := &almanacv1.Position{DueMs: id.Position.DueMS, Sequence: id.Position.Seq}
		failures, err := apimsg.Failures(&almanacv1.Nack{
			Positions: []*almanacv1.Position{at},
			Attempts:  []uint32{id.Attempt},
			DelayMs:   m.GetDelayMs(),
			Error:     m.GetError(),
		})
		if err != nil {
			return err
		}
		b.Failures = append(b.Failures, failures...)
	} else {
		b.Acks, b.Attempts = append(b.Acks, id.Position), append(b.Attempts, id.Attempt)
	}
	if b.indexes = append(b.indexes, i); len(b.indexes) == 1 {
		x.batches[key] = b
		x.order = append(x.order, b)
	}
	return nil
}
