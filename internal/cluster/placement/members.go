package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// planInterval is how often placement looks for ranges that should change their members or split. It
// is as often as nodes report: a node gets its next replica when a look sees that the last one is
// complete.
const planInterval = 300 * time.Millisecond

// minPlanInterval is the least time between two looks.
const minPlanInterval = 10 * time.Millisecond

// planner are placement's looks for such ranges.
type planner struct {
	*term
	due  clock.Mono // when the next one is
	last clock.Mono // when the last one was
}

// scheduleAt has placement look at a time, because requests wait for what it decides then.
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

// plan looks at ranges and nodes, and has orderers carry out what should change. Answers to
// heartbeats bring them the transfers of leadership.
func (t *planner) plan() {
	t.last, t.due = t.now, t.now.Add(planInterval)
	t.raiseLevel()
	pass := t.view.Pass(t.now)
	t.operators.watch(pass.Operators())
	t.transfers = pass.Leaders()
	t.changeMembers(pass.Members())
	steps := pass.Chains()
	t.opts.Observe.ChainsUnavailable(allocator.Unavailable(steps))
	t.chains.execute(append(steps, pass.ProtocolChanges()...))
	t.chains.endLogs(pass.Endings())
	t.owners.resumeDeletions()
	t.operators.endMoves(pass.Ended())
	t.sizes.splitLarge(pass.Large())
	t.histories.raise(pass)
	t.scheduleAt(pass.NextTimeout())
}

// changeMembers has orderers carry out the next steps of ranges that need other members. A change
// is void if the range has gone on since, and the next look decides anew.
func (t *planner) changeMembers(changes []allocator.Change) {
	for _, x := range changes {
		if t.changing[x.Range] {
			continue
		}
		t.changing[x.Range] = true
		log := t.opts.Logger.With("range", x.Range, "why", x.Reason)
		log.Info("a range changes its members", "members", x.Members)
		t.call(x.To, wire.MethodChangeMembers, x.Range, &x.Change, replicaTimeout, func(err error) {
			delete(t.changing, x.Range)
			if err != nil {
				log.Debug("the members of a range stay as they are", "err", err)
			}
		})
	}
}
