package events

import (
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// RangeOf returns the range that held a partition when this node last heard of it. Acks of one
// range can share a call of Settle.
func (g *Gateway) RangeOf(ctx context.Context, p base.PartitionID) (base.RangeID, error) {
	ctx, cancel := g.router.Bound(ctx)
	defer cancel()
	rt, err := g.router.Lookup(ctx, keys.Partition(p))
	return rt.Desc.Range, err
}

// Settle settles deliveries to groups, and returns the outcome of each, in order. One command takes
// them all unless their range was split meanwhile. Acks without failures share it with those of
// other subscribers.
func (g *Gateway) Settle(ctx context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error) {
	span := base.PointSpan(keys.Partition(batches[0].Partition))
	for i := range batches[1:] {
		span = router.Join(span, base.PointSpan(keys.Partition(batches[i+1].Partition)))
	}
	outcomes, err := g.settle(ctx, span, batches)
	if fault.KindOf(err) == fault.WrongRange && len(batches) > 1 {
		return g.settleEach(ctx, batches)
	}
	return outcomes, err
}

func (g *Gateway) settle(
	ctx context.Context, span base.Span, batches []timeline.SettleBatch,
) ([]timeline.Outcome, error) {
	body := &timeline.Settle{Batches: batches}
	if h := command.Timely(body); h.Timed { // acks must not wait for the oracle
		res, err := g.router.Propose(ctx, span, h, body)
		if err == nil {
			err = locked(res.Outcomes)
		}
		return res.Outcomes, err
	}
	ctx, cancel := g.router.Bound(ctx)
	defer cancel()
	p := &ackPart{gateway: g, batches: batches}
	p.Task, p.Span, p.Writes, p.Repeatable = p, span, true, true
	err := g.router.Do(ctx, &p.Request)
	return p.outcomes, err
}

// ackPart is the acks of one call of Settle in a command.
type ackPart struct {
	router.Request
	gateway  *Gateway
	batches  []timeline.SettleBatch
	outcomes []timeline.Outcome // once the request is over without an error
}

func (p *ackPart) request() *router.Request { return &p.Request }

// Send implements router.Task.
func (p *ackPart) Send(*router.Request) { share(&p.gateway.acks, p, proposeAcks) }

// Done implements router.Task.
func (p *ackPart) Done(error) {}

// maxAcksPerCommand is about how many events one command acks.
const maxAcksPerCommand = 20_000

func (p *ackPart) weight() (n int) {
	for i := range p.batches {
		n += len(p.batches[i].Acks)
	}
	return n
}

// proposeAcks has one command with the acks of the parts ordered, and answers each part.
func proposeAcks(parts []*ackPart) {
	body, order := joinAcks(parts)
	res, err := proposeShared(parts[0].gateway, parts, command.KindSettle, body)
	if err == nil && len(res.Outcomes) != len(order) {
		err = fault.New(fault.UnknownOutcome, "%d acks got %d answers", len(order), len(res.Outcomes))
	}
	if err == nil {
		outcomes := make([]timeline.Outcome, len(order))
		for i, at := range order {
			outcomes[at] = res.Outcomes[i]
		}
		for _, p := range parts {
			n := p.weight()
			p.take(outcomes[:n])
			outcomes = outcomes[n:]
		}
	}
	for _, p := range parts {
		if err != nil {
			p.HandleResponse(err)
		} else {
			p.HandleResponse(locked(p.outcomes))
		}
	}
}

// take takes the answers of a try. Those of an earlier one count for the events that no transaction
// had locked then.
func (p *ackPart) take(outcomes []timeline.Outcome) {
	if p.outcomes == nil {
		p.outcomes = outcomes
		return
	}
	for i := range outcomes {
		if p.outcomes[i] == timeline.Locked {
			p.outcomes[i] = outcomes[i]
		}
	}
}

// locked returns a fault of kind Locked if a transaction has locked one of some events. The router
// then tries again.
func locked(outcomes []timeline.Outcome) error {
	if !slices.Contains(outcomes, timeline.Locked) {
		return nil
	}
	return fault.New(fault.Locked, "an event is being acked, cancelled or moved by a transaction").
		WithRemedy("try again in a moment")
}

// ackBatchKey is a group in a partition.
type ackBatchKey struct {
	partition  base.PartitionID
	group      base.GroupID
	generation uint64
}

// joinAcks makes one batch of all acks of a group in a partition. The members of a group have
// neighbouring events, so the cursor passes them together, and the group needs no marks for those
// that others have to go before. order says for each ack of the command which one of the parts it
// is, counted through.
func joinAcks(parts []*ackPart) (body *timeline.Settle, order []int) {
	body = &timeline.Settle{}
	var from [][]int
	batchIndex, n := make(map[ackBatchKey]int), 0
	for _, p := range parts {
		for i := range p.batches {
			b := &p.batches[i]
			of := ackBatchKey{b.Partition, b.Group, b.Generation}
			at, ok := batchIndex[of]
			if !ok {
				at = len(body.Batches)
				batchIndex[of] = at
				body.Batches = append(body.Batches,
					timeline.SettleBatch{Partition: b.Partition, Group: b.Group, Generation: b.Generation})
				from = append(from, nil)
			}
			body.Batches[at].Join(b)
			for range b.Acks {
				from[at] = append(from[at], n)
				n++
			}
		}
	}
	return body, slices.Concat(from...)
}

// settleEach settles batches whose partitions several ranges hold now.
func (g *Gateway) settleEach(ctx context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error) {
	var all []timeline.Outcome
	for i := range batches {
		outcomes, err := g.Settle(ctx, batches[i:i+1])
		if err != nil {
			return nil, err
		}
		all = append(all, outcomes...)
	}
	return all, nil
}
