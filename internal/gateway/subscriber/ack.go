package subscriber

import (
	"context"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// maxProposalEvents is the approximate maximum number of events that are acked or nacked in one
// proposal to a range's log.
const maxProposalEvents = 20_000

// acker commits a subscriber's acks and nacks, batched by range. While a proposal for a range is in
// flight, later acks for that range queue up and form the next proposal.
//
// Options.MaxPendingAcks limits the number of events whose acks await a response. At the limit,
// acker.add blocks, which applies backpressure to the client's stream.
type acker struct {
	ctx        context.Context
	subscriber *subscriber

	work sync.WaitGroup // one goroutine per range with a proposal in flight

	acks coalesce.Queue[base.RangeID, ack]

	mu      sync.Mutex
	changed sync.Cond // signalled when a.pending decreases or a.closed is set
	pending int       // events whose acks await a response; an empty ack counts as one
	closed  bool      // acker.finish has been called
}

// ack is an ack or a nack from the client.
type ack struct {
	id    uint64
	batch timeline.SettleBatch
	upTo  bool // the ack is cumulative: the client sent only the last position (up_to)
}

func (a ack) weight() int { return max(1, a.batch.Len()) }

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

// ack accepts an ack from the client, which receives the response asynchronously. It returns an
// error if the stream is broken.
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

// nack accepts a nack from the client, which receives the response asynchronously. It returns an
// error if the stream is broken.
func (a *acker) nack(m *almanacv1.Nack) error {
	failures, err := apimsg.Failures(m)
	if err != nil {
		return a.reject(m.GetAckId(), err)
	}
	a.subscriber.unacked.remove(m.GetPartition(), apimsg.Positions(m.GetPositions()))
	return a.add(ack{id: m.GetAckId(), batch: timeline.SettleBatch{Generation: m.GetGeneration(), Failures: failures}},
		m.GetPartition())
}

// add fills in the partition and group of an ack or nack, and queues it for its range. It blocks
// while too many acks are pending.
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
		a.restoreUnsettled(&one, nil)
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

// restoreUnsettled handles a cumulative ack (up_to) that failed for some or all of its events. It
// puts those events back into the set of unacked deliveries, so that the client can retry the ack.
func (a *acker) restoreUnsettled(one *ack, outcomes []timeline.Outcome) {
	if one.upTo {
		a.subscriber.unacked.restore(&one.batch, outcomes)
	}
}

// reject responds to an ack with an error, without proposing it.
func (a *acker) reject(id uint64, err error) error {
	return a.respond([]*almanacv1.AckResult{{AckId: id, Error: a.subscriber.Message(err)}})
}

// commit proposes the queued acks of a range until its queue is empty.
func (a *acker) commit(where base.RangeID) {
	for batch := a.acks.Take(where); batch != nil; batch = a.acks.Take(where) {
		results, events := a.propose(batch), 0
		for i := range batch {
			events += batch[i].weight()
		}
		// Ignore a send error. The receiving goroutine will detect the broken stream, and the
		// queued acks must be committed in the meantime.
		_ = a.respond(results)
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
			failed = a.subscriber.Message(err)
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
