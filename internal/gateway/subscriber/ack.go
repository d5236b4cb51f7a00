package subscriber

import (
	"context"
	"slices"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// maxProposalEvents limits, approximately, how many events one proposal can ack or nack.
const maxProposalEvents = 20_000

// acker commits a subscriber's acks and nacks, batched by range. While a proposal for a range is in
// flight, later acks for that range queue up and form the next proposal.
//
// At most Options.MaxPendingAcks events can have acks in progress. At that limit, acker.add blocks,
// which applies backpressure to the client's stream.
type acker struct {
	ctx        context.Context
	subscriber *subscriber

	work sync.WaitGroup // tracks the goroutines that propose acks, at most one per range

	acks coalesce.Queue[base.RangeID, ack]

	mu      sync.Mutex
	changed sync.Cond // signalled when a.pending decreases or a.closed is set
	pending int       // number of events whose acks are in progress; an ack without events counts as one
	closed  bool      // acker.finish has been called
}

// ack is an ack, a nack or an extension from the client.
type ack struct {
	id     uint64
	batch  timeline.SettleBatch
	upTo   bool         // the ack is cumulative: the client sent only the last position (up_to)
	extend []wire.Claim // set for an extension, whose batch is empty
}

func (a ack) weight() int { return max(1, a.batch.Len(), len(a.extend)) }

func (a ack) wantsResponse() bool { return a.id != 0 || len(a.extend) == 0 }

func newAcker(ctx context.Context, to *subscriber) *acker {
	a := &acker{ctx: ctx, subscriber: to}
	a.acks.Weigh, a.acks.Limit = ack.weight, maxProposalEvents
	a.changed.L = &a.mu
	context.AfterFunc(ctx, func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.changed.Broadcast()
	})
	return a
}

// finish waits until every ack has received its response. Do not call acker.add afterwards.
func (a *acker) finish() {
	a.mu.Lock()
	a.closed = true
	a.changed.Broadcast()
	a.mu.Unlock()
	a.work.Wait()
}

// ack queues an ack from the client. The response is sent to the client later. The method returns
// an error if the stream is broken.
func (a *acker) ack(m *almanacv1.Ack) error {
	if err := apimsg.CheckAttempts(m); err != nil {
		return a.reject(m.GetAckId(), err)
	}
	one := ack{id: m.GetAckId(), upTo: m.GetUpTo() != nil}
	if one.upTo {
		if len(m.GetPositions()) > 0 {
			return a.reject(one.id, fault.New(fault.Invalid, "an ack must not set both positions and up_to").
				WithRemedy("send them as two separate acks"))
		}
		one.batch = a.subscriber.unacked.upTo(m)
	} else {
		one.batch = timeline.SettleBatch{
			Generation: m.GetGeneration(), Acks: apimsg.Positions(m.GetPositions()), Attempts: m.GetAttempts(),
		}
		a.subscriber.unacked.remove(m.GetPartition(), one.batch.Acks)
	}
	return a.add(one, m.GetPartition())
}

// nack queues a nack from the client. The response is sent to the client later. nack returns an
// error if the stream is broken.
func (a *acker) nack(m *almanacv1.Nack) error {
	failures, err := apimsg.Failures(m)
	if err != nil {
		return a.reject(m.GetAckId(), err)
	}
	// A client without an ID of its own may nack what it received on another stream.
	if a.subscriber.choseID {
		member := a.subscriber.sub.Member().ID
		for i := range failures {
			failures[i].Member = member
		}
	}
	a.subscriber.unacked.remove(m.GetPartition(), apimsg.Positions(m.GetPositions()))
	return a.add(ack{id: m.GetAckId(), batch: timeline.SettleBatch{Generation: m.GetGeneration(), Failures: failures}},
		m.GetPartition())
}

// extend queues an extension of ack deadlines. An invalid one ends the stream, unless the client
// has asked for a response.
func (a *acker) extend(m *almanacv1.SubscribeExtend) error {
	claims, err := apimsg.Extensions(m, a.subscriber.MaxCredits)
	nothing := len(claims) == 0 || m.GetPartition() >= a.subscriber.sub.Topic().Partitions
	switch {
	case m.GetAckId() == 0 && nothing:
		return err
	case err != nil:
		return a.reject(m.GetAckId(), err)
	}
	return a.add(ack{id: m.GetAckId(), extend: claims}, m.GetPartition())
}

// add fills in the partition and consumer group of an ack or nack. It then queues the ack or nack
// for the range that holds the partition. It blocks while too many acks are pending.
func (a *acker) add(one ack, partition uint32) error {
	topic := a.subscriber.sub.Topic()
	if partition >= topic.Partitions {
		return a.reject(one.id, fault.New(fault.Invalid, "topic %q has no partition %d: its partition count is %d",
			topic.Name, partition, topic.Partitions))
	}
	one.batch.Partition = base.PartitionID{Topic: topic.ID, Partition: base.Partition(partition)}
	one.batch.Group = a.subscriber.sub.Group().ID
	where, err := a.subscriber.Events.RangeOf(a.ctx, one.batch.Partition)
	if err != nil {
		if a.restoreUnsettled(&one, nil); !one.wantsResponse() {
			return nil
		}
		return a.reject(one.id, err)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for !a.closed && a.ctx.Err() == nil && a.pending > 0 && a.pending+one.weight() > a.subscriber.MaxPendingAcks {
		a.changed.Wait()
	}
	if a.closed || a.ctx.Err() != nil {
		return fault.New(fault.Cancelled, "the stream is ending")
	}
	a.pending += one.weight()
	if a.acks.Add(where, one) {
		a.work.Go(func() { a.commit(where) })
	}
	return nil
}

// restoreUnsettled lets the client retry a cumulative ack (up_to) that has failed, in whole or in
// part. It puts the affected events back into the set of unacked deliveries.
func (a *acker) restoreUnsettled(one *ack, outcomes []timeline.Outcome) {
	if one.upTo {
		a.subscriber.unacked.restore(&one.batch, outcomes)
	}
}

// reject responds to an ack with an error, without proposing it.
func (a *acker) reject(id uint64, err error) error {
	return a.respond([]*almanacv1.AckResult{{AckId: id, Error: a.message(err)}})
}

// commit proposes the queued acks of a range until its queue is empty.
func (a *acker) commit(where base.RangeID) {
	for batch := a.acks.Take(where); batch != nil; batch = a.acks.Take(where) {
		var extensions []ack
		events := 0
		batch = slices.DeleteFunc(batch, func(one ack) bool {
			if events += one.weight(); len(one.extend) > 0 {
				extensions = append(extensions, one)
			}
			return len(one.extend) > 0
		})
		results := append(a.proposeExtensions(extensions), a.propose(batch)...)
		// Ignore a send error, and continue to commit the queued acks. The goroutine that reads
		// from the stream will notice that it is broken.
		if len(results) > 0 {
			_ = a.respond(results)
		}
		a.mu.Lock()
		a.pending -= events
		a.changed.Broadcast()
		a.mu.Unlock()
	}
}

// propose commits a batch of acks and returns their results for the client.
func (a *acker) propose(batch []ack) []*almanacv1.AckResult {
	bodies, events := make([]timeline.SettleBatch, 0, len(batch)), 0
	for i := range batch {
		if n := batch[i].batch.Len(); n > 0 {
			bodies = append(bodies, batch[i].batch)
			events += n
		}
	}
	var outcomes []timeline.Outcome
	var failed *almanacv1.Error
	if events > 0 {
		var err error
		outcomes, err = a.subscriber.Events.Settle(a.ctx, bodies)
		if err == nil && len(outcomes) != events {
			err = fault.New(fault.Internal,
				"a request to ack or nack %d events returned %d results instead of one per event",
				events, len(outcomes))
		}
		if err != nil {
			failed = a.message(err)
		}
	}
	results := make([]*almanacv1.AckResult, len(batch))
	for i := range batch {
		results[i] = &almanacv1.AckResult{AckId: batch[i].id}
		n := batch[i].batch.Len()
		switch {
		case n == 0:
		case failed != nil:
			results[i].Error = failed
			a.restoreUnsettled(&batch[i], nil)
		default:
			results[i].Outcomes = ackOutcomes(outcomes[:n])
			a.restoreUnsettled(&batch[i], outcomes[:n])
			outcomes = outcomes[n:]
		}
	}
	return results
}

// proposeExtensions commits extensions, and returns the results that the client has asked for.
func (a *acker) proposeExtensions(list []ack) (results []*almanacv1.AckResult) {
	if len(list) == 0 {
		return nil
	}
	var claims []wire.Claim
	for i := range list {
		claims = append(claims, list[i].extend...)
	}
	outcomes, err := a.subscriber.sub.Extend(a.ctx, claims)
	for _, one := range list {
		result := &almanacv1.AckResult{AckId: one.id}
		if err != nil {
			result.Error = a.message(err)
		} else {
			result.Outcomes, outcomes = ackOutcomes(outcomes[:len(one.extend)]), outcomes[len(one.extend):]
		}
		if one.wantsResponse() {
			results = append(results, result)
		}
	}
	return results
}

// ackOutcomes converts ack outcomes to their API values. If all outcomes are equal, it returns a
// single value that applies to every event.
func ackOutcomes(from []timeline.Outcome) []almanacv1.AckOutcome {
	same := true
	for _, o := range from {
		same = same && o == from[0]
	}
	if same {
		from = from[:1]
	}
	to := make([]almanacv1.AckOutcome, len(from))
	for i, o := range from {
		to[i] = apimsg.AckOutcomes[o]
	}
	return to
}

// respond sends ack results to the client.
func (a *acker) respond(results []*almanacv1.AckResult) error {
	return a.subscriber.send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_AckResults{
		AckResults: &almanacv1.AckResults{Results: results},
	}})
}

// message converts the error of an ack. A node that ends a stream cancels the acks in progress, but
// the client must repeat them on its next stream, and so must not get a permanent error.
func (a *acker) message(err error) *almanacv1.Error {
	if a.ctx.Err() != nil {
		err = fault.New(fault.Unavailable, "the stream ended before the ack was confirmed").
			WithRemedy("send the ack again on a new stream")
	}
	return a.subscriber.Message(err)
}
