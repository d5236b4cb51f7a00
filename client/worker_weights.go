package client

import (
	"fmt"
	"math"
	"slices"
	"time"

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

// charge moves the active queue at this index back, after it has yielded an event. Its virtual time
// becomes the present, unless it lies in the past: a queue that was idle saves no credit.
func (p *eventSource) charge(i int) {
	taken := p.active[i]
	if taken.stride == 0 {
		return // The order is strict.
	}
	p.virtualNow = max(p.virtualNow, taken.virtualTime)
	if p.virtualNow >= maxStride { // Small strides would soon be lost to rounding.
		for _, q := range p.queues {
			q.virtualTime -= p.virtualNow
		}
		p.virtualNow = 0
	}
	p.sequence++
	taken.sequence = p.sequence
	taken.virtualTime = p.virtualNow + taken.stride
	p.active = slices.Delete(p.active, i, i+1)
	p.activate(taken)
}

// A limited queue prefetches almost nothing. Slots that become free together must therefore wait a
// round trip for it, or they would all go to the other queues. If its limit holds it back, however,
// such waits only leave slots idle. The worker cannot tell these cases apart, so the waits have a
// budget.

const (
	// maxLimitedWait limits one such wait, and refillDelay the budget that a queue can save.
	maxLimitedWait = 30 * time.Millisecond
	// waitingPart is the part of the time that a worker may wait. The queues divide it by weight.
	waitingPart = 0.2
)

// patience decides how long slots wait for a limited queue whose turn it is.
type patience struct {
	yielded  bool // the queue has yielded an event since the last wait began
	budget   time.Duration
	earnedAt time.Time // when the budget was last raised
	deadline time.Time // of the current wait, which the budget has paid in advance
}

// beginWait follows the discovery that the inbox is empty. Each event allows only one wait, so an
// idle queue delays nothing.
func (p *patience) beginWait(stride float64) {
	if !p.yielded {
		return
	}
	now := time.Now()
	earned := time.Duration(float64(now.Sub(p.earnedAt)) * waitingPart / stride)
	saved := min(p.budget+earned, refillDelay)
	wait := min(saved, maxLimitedWait)
	*p = patience{budget: saved - wait, earnedAt: now, deadline: now.Add(wait)}
}

// endWait follows each event of the queue, and refunds the rest of the wait.
func (p *patience) endWait() {
	p.budget += max(time.Until(p.deadline), 0)
	p.deadline = time.Time{}
	p.yielded = true
}
