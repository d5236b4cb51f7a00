package client

import (
	"fmt"
	"math"
	"slices"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// A worker with weights orders its queues by start-time fair queuing. Each job that starts moves
// its queue back in virtual time by the queue's stride, which is inverse to its weight. A free slot
// asks the queues in the order of their virtual times, as it would in the order of their priority.

// maxStride keeps virtual times finite, whatever the weights are.
const maxStride = 1e12

// sharesOf returns each queue's part of the sum of the weights, or nil if there are no weights.
func sharesOf(queues []*servedQueue, weights map[*Queue]float64) ([]float64, error) {
	if len(weights) == 0 {
		return nil, nil
	}
	shares := make([]float64, len(queues))
	for q, weight := range weights {
		i := slices.IndexFunc(queues, func(served *servedQueue) bool { return q != nil && served.name == q.name })
		switch {
		case q == nil:
			return nil, rpcerr.Invalid("the queue of a weight must not be nil")
		case i < 0:
			return nil, rpcerr.Invalid("queue %q has a weight, but no handler", q.name)
		case math.IsNaN(weight) || math.IsInf(weight, 0) || weight <= 0:
			return nil, rpcerr.Invalid("the weight of queue %q must be positive and finite, but is %v", q.name, weight)
		case shares[i] != 0:
			return nil, rpcerr.Invalid("queue %q has two weights", q.name)
		}
		shares[i] = weight
	}
	if i := slices.Index(shares, 0); i >= 0 {
		return nil, &Error{
			Reason:  ReasonInvalid,
			Message: fmt.Sprintf("queue %q has no weight, but other queues of the worker have one", queues[i].name),
			Remedy:  "give each queue a weight, or none for a strict order",
		}
	}
	heaviest, sum := slices.Max(shares), 0.0
	for i := range shares {
		shares[i] /= heaviest // The sum of the weights themselves could overflow.
		sum += shares[i]
	}
	for i := range shares {
		shares[i] /= sum
	}
	return shares, nil
}

func strideOf(share float64) float64 { return min(1/share, maxStride) }

// weightedPrefetch returns the prefetch of a queue with a share. Its jobs may fill all slots.
// Beyond those, it needs only its share of the reserve of priorityPrefetch.
func weightedPrefetch(concurrency int, share float64) int {
	reserve := float64(priorityPrefetch(concurrency) - concurrency)
	return concurrency + 1 + int(share*reserve)
}

// charge reorders the queues after the one at this rank has yielded an event. That queue's virtual
// time becomes the present, which is always 0. The queues before it were idle, and save no credit.
func (p *eventSource) charge(rank int) {
	taken := p.queues[rank]
	if taken.stride == 0 {
		return // The order is strict.
	}
	elapsed := taken.virtualTime
	for _, q := range p.queues {
		q.virtualTime = max(q.virtualTime-elapsed, 0)
	}
	taken.virtualTime = taken.stride
	for ; rank+1 < len(p.queues) && p.queues[rank+1].virtualTime <= taken.virtualTime; rank++ {
		p.queues[rank] = p.queues[rank+1]
	}
	p.queues[rank] = taken
}
