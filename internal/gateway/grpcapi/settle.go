package grpcapi

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"hash/crc32"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// deliveryID identifies one delivery of an event. It holds everything that is needed to ack or nack
// the delivery, so any node can accept the ack or nack.
type deliveryID struct {
	partition  base.PartitionID
	group      base.GroupID
	generation uint64
	attempt    uint32
	position   base.Position
}

func idOf(d *wire.Delivery, to base.GroupID) deliveryID {
	return deliveryID{d.Partition, to, d.Generation, d.Attempt, d.Event.Position}
}

// String encodes the ID as the opaque, checksummed string that clients see.
func (d deliveryID) String() string {
	b := codec.AppendNumbers(nil, uint64(d.partition.Topic), uint64(d.partition.Partition), uint64(d.group),
		d.generation, uint64(d.attempt))
	b = codec.AppendPosition(b, d.position)
	return base64.RawURLEncoding.EncodeToString(binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b)))
}

func parseDeliveryID(text string) (d deliveryID, err error) {
	b, err := base64.RawURLEncoding.Strict().DecodeString(text)
	if n := len(b) - 4; err == nil && n > 0 && crc32.ChecksumIEEE(b[:n]) == binary.BigEndian.Uint32(b[n:]) {
		r := codec.NewReader(b[:n])
		d.partition = base.PartitionID{Topic: base.TopicID(r.Uvarint()), Partition: base.Partition(r.Uint32())}
		d.group, d.generation, d.attempt, d.position = base.GroupID(r.Uvarint()), r.Uvarint(), r.Uint32(), r.Position()
		if r.End("a delivery ID") == nil {
			return d, nil
		}
	}
	return d, fault.New(fault.Invalid, "%.100q is not a valid delivery ID",
		text).WithRemedy("send the ID that came with the event, unchanged")
}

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
	id, err := parseDeliveryID(m.GetId())
	if err != nil {
		return err
	}
	if id.partition.Topic != x.topic || id.group != x.group {
		return fault.New(fault.Invalid, "the delivery ID belongs to a different topic or group").
			WithRemedy("specify the topic and group from which the event was received")
	}
	key := settleBatchKey{id.partition.Partition, id.generation, m.Error != nil || m.DelayMs != nil}
	b := x.batches[key]
	if b == nil {
		b = &settledBatch{
			SettleBatch: timeline.SettleBatch{Partition: id.partition, Group: id.group, Generation: id.generation},
		}
	}
	if key.nack {
		at := &almanacv1.Position{DueMs: id.position.DueMS, Sequence: id.position.Seq}
		failures, err := apimsg.Failures(&almanacv1.Nack{
			Positions: []*almanacv1.Position{at},
			Attempts:  []uint32{id.attempt},
			DelayMs:   m.GetDelayMs(),
			Error:     m.GetError(),
		})
		if err != nil {
			return err
		}
		b.Failures = append(b.Failures, failures...)
	} else {
		b.Acks, b.Attempts = append(b.Acks, id.position), append(b.Attempts, id.attempt)
	}
	if b.indexes = append(b.indexes, i); len(b.indexes) == 1 {
		x.batches[key] = b
		x.order = append(x.order, b)
	}
	return nil
}
