package grpcapi

import (
	"context"
	"slices"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// UpdateDeliveries implements almanacv1.EventsServer.
func (s *eventsServer) UpdateDeliveries(
	ctx context.Context, r *almanacv1.UpdateDeliveriesRequest,
) (*almanacv1.UpdateDeliveriesResponse, error) {
	if n := len(r.Updates); n > s.limits.PublishEvents {
		return nil, s.status(fault.New(fault.TooLarge, "%d events in one request exceed the limit of %d",
			n, s.limits.PublishEvents).
			WithRemedy("ack or nack them in several requests"))
	}
	ctx, cancel := s.untilIsolated(ctx)
	defer cancel()
	m := membership{r.Topic, r.Group}
	ids, known := s.receivers.known.get(m)
	if known = known && ids.issued(r.Updates); !known {
		var err error
		if ids, err = s.lookUpGroup(ctx, m); err != nil {
			return nil, s.status(subscription.IsolationOr(ctx, err))
		}
	}
	x := &updater{s, ids, map[base.Partition]base.RangeID{}, map[updateCallKey]*updateCall{}}
	resp := &almanacv1.UpdateDeliveriesResponse{Results: make([]*almanacv1.Settled, len(r.Updates))}
	for i, u := range r.Updates {
		resp.Results[i] = &almanacv1.Settled{}
		if err := x.add(ctx, u, resp.Results[i]); err != nil {
			resp.Results[i].Error = s.message(err)
		}
	}
	var calls sync.WaitGroup
	for key, c := range x.calls {
		calls.Go(func() { x.commit(ctx, key, c) })
	}
	calls.Wait()
	// Some updates may have taken effect, but all are idempotent.
	if err := subscription.IsolationOr(ctx, nil); err != nil {
		return nil, s.status(err)
	}
	if known && !slices.ContainsFunc(resp.Results, showsGroup) {
		if _, err := s.lookUpGroup(ctx, m); fault.KindOf(err) == fault.NotFound {
			return nil, s.status(err)
		}
	}
	return resp, nil
}

// showsGroup reports whether a result proves that its group still exists.
func showsGroup(r *almanacv1.Settled) bool {
	return r.Error == nil && r.Outcome != almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND
}

// updater groups the updates of one request into as few calls to range leaders as possible.
type updater struct {
	*eventsServer
	groupIDs
	ranges map[base.Partition]base.RangeID
	calls  map[updateCallKey]*updateCall
}

// updateCallKey holds the properties that all updates of one call share. Acks do not share a call
// with failures, which must wait for the timestamp oracle.
type updateCallKey struct {
	to     base.RangeID
	action almanacv1.DeliveryAction
	member wire.Member // set for extensions
}

type updateCall struct {
	batches []timeline.SettleBatch
	claims  []wire.Claim
	results [][]*almanacv1.Settled // one list for each batch, or one for the claims
}

// add validates an update, and adds it to a call, which will fill in its result.
func (x *updater) add(ctx context.Context, u *almanacv1.DeliveryUpdate, result *almanacv1.Settled) error {
	id, err := apimsg.ParseDeliveryID(u.GetId())
	if err != nil {
		return err
	}
	if !x.owns(id) {
		return errForeignDelivery()
	}
	failures, claims, err := apimsg.Update(u, id)
	if err != nil {
		return err
	}
	key := updateCallKey{to: x.ranges[id.Partition.Partition], action: u.GetAction()}
	if key.to == 0 {
		if key.to, err = x.events.RangeOf(ctx, id.Partition); err != nil {
			return err
		}
		x.ranges[id.Partition.Partition] = key.to
	}
	if claims != nil {
		key.member = id.Member
	}
	c := x.calls[key]
	if c == nil {
		c = &updateCall{}
		x.calls[key] = c
	}
	i := 0
	if c.claims = append(c.claims, claims...); claims == nil {
		i = c.settle(id, failures)
	}
	if i == len(c.results) {
		c.results = append(c.results, nil)
	}
	c.results[i] = append(c.results[i], result)
	return nil
}

// settle adds the failures of a delivery, or else its ack, and returns the index of its batch.
func (c *updateCall) settle(id apimsg.DeliveryID, failures []timeline.Failure) int {
	i := slices.IndexFunc(c.batches, func(b timeline.SettleBatch) bool {
		return b.Partition == id.Partition && b.Generation == id.Generation
	})
	if i < 0 {
		i = len(c.batches)
		c.batches = append(c.batches,
			timeline.SettleBatch{Partition: id.Partition, Group: id.Group, Generation: id.Generation})
	}
	b := &c.batches[i]
	if b.Failures = append(b.Failures, failures...); failures == nil {
		b.Acks, b.Attempts = append(b.Acks, id.Position), append(b.Attempts, id.Attempt)
	}
	return i
}

// commit makes one call, and fills in the results of its updates.
func (x *updater) commit(ctx context.Context, key updateCallKey, c *updateCall) {
	var outcomes []timeline.Outcome
	var err error
	if c.claims != nil {
		outcomes, err = x.events.Extend(ctx, &wire.Extend{
			Topic: x.topic, Group: x.group, Member: key.member, Claims: c.claims,
		})
	} else {
		outcomes, err = x.events.Settle(ctx, c.batches)
	}
	results := slices.Concat(c.results...)
	if err == nil && len(outcomes) != len(results) {
		err = fault.New(fault.UnknownOutcome,
			"the outcome of the acks and nacks is unknown: the node got %d results for %d events",
			len(outcomes), len(results))
	}
	for i, result := range results {
		if err != nil {
			result.Error = x.message(err)
		} else {
			result.Outcome = apimsg.AckOutcomes[outcomes[i]]
		}
	}
}

func errForeignDelivery() error {
	return fault.New(fault.Invalid, "the delivery ID belongs to a different topic or group").
		WithRemedy("specify the topic and group from which the event was received")
}
