package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// planInterval is the time between planning passes. It equals the heartbeat interval, so a pass
// runs soon after each node reports.
//
// A longer interval would slow down adding replicas. Before the planner gives a node another
// replica, a pass must observe that the previous one has caught up.
const planInterval = 300 * time.Millisecond

// minPlanInterval is the minimum time between two planning passes.
const minPlanInterval = 10 * time.Millisecond

// planner schedules and runs planning passes. In each pass, the placement service checks ranges and
// decides which changes they need.
type planner struct {
	*term
	due  clock.Mono // time of the next pass
	last clock.Mono // time of the previous pass
}

// scheduleAt brings the next planning pass forward to the given time. Use it when requests are
// waiting for a decision that the planner will be able to make at that time.
func (t *planner) scheduleAt(at clock.Mono) {
	at = max(at, t.last.Add(minPlanInterval))
	if at >= t.due && t.due > t.now {
		return
	}
	t.due = at
	t.after(at.Sub(t.now), func() {
		if now, err := t.lead(); err == nil && now == t.term {
			t.tick()
		}
	})
}

// plan runs one planning pass, and starts the changes that the pass decides on. It does not send
// leadership transfers itself. Nodes receive those in their next heartbeat responses.
func (t *planner) plan() {
	t.last, t.due = t.now, t.now.Add(planInterval)
	t.raiseLevel()
	pass := t.view.Pass(t.now)
	t.operators.watch(pass.Operators())
	t.transfers = pass.Leaders()
	for node, ranges := range pass.Wakes() { // several passes may precede the node's next heartbeat
		t.wakes[node] = append(t.wakes[node], ranges...)
	}
	t.changeMembers(pass.Members())
	steps := pass.Chains()
	t.opts.Observe.ChainsUnavailable(allocator.Unavailable(steps))
	t.chains.execute(append(steps, pass.ProtocolChanges()...))
	t.chains.endLogs(pass.Endings())
	t.owners.resumeDeletions()
	t.removeReplaced()
	t.operators.endMoves(pass.Ended())
	t.sizes.splitLarge(pass.Large())
	t.sizes.splitHot(pass.Hot())
	t.sizes.growTopics(pass.Growing())
	t.histories.raise(pass)
	t.merges.plan(pass)
	t.operators.recordMoves(pass.Shed(), "moving a replica to an emptier disk")
	t.operators.recordMoves(pass.Gather(), "moving a range to the node of the system range")
	t.scheduleAt(pass.NextTimeout())
}

// changeMembers sends Raft membership changes to the range leaders. If a range's configuration is
// no longer the one that the planner saw, the request has no effect. The next planning pass then
// decides again.
func (t *planner) changeMembers(changes []allocator.Change) {
	for _, x := range changes {
		if t.changing[x.Range] {
			continue
		}
		t.changing[x.Range] = true
		log := t.opts.Logger.With("range", x.Range, "why", x.Reason)
		log.Info("changing the members of a range", "members", x.Members)
		t.call(x.To, wire.MethodChangeMembers, x.Range, x.Change.Append(nil), replicaTimeout, func(err error) {
			delete(t.changing, x.Range)
			if err != nil {
				log.Debug("could not change the members of a range", "err", err)
			}
		})
	}
}
