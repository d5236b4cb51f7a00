package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// resubmitDelay is the time between two looks at a range that must settle, or be handed over.
const resubmitDelay = 20 * time.Millisecond

// operators are the part of placement that users see of its work on ranges, and order.
type operators struct {
	*term
	watched map[base.RangeID]watched
	ending  map[base.RangeID]bool // ranges whose moves have ended, until their records are deleted
}

// orderMove writes a user's order to move a range. It answers at once, but waits until the
// leadership has moved if that is all: it takes a moment only.
func (t *operators) orderMove(r *request, m catalogue.Move) error {
	if !t.complete(r) {
		return nil
	}
	if err := t.view.Pass(t.now).MayMove(m); err != nil {
		return err
	}
	settled := func(r base.ReplicaDescriptor) bool { return r.Role.Settled() }
	// it changes its members now
	if m.From != 0 && (t.changing[m.Range] || !allOf(t.view.Catalogue.Range(m.Range).Replicas, settled)) {
		t.after(resubmitDelay, func() { t.submit(r) })
		return nil
	}
	t.write([]mvcc.Op{put(catalogue.MoveKey(m.Range), catalogue.MoveTable.Encode(&m))},
		func(_ base.Timestamp, err error) {
			t.planner.scheduleAt(t.now)
			if err != nil || m.From != 0 {
				r.respond(&wire.PlacementReply{}, err)
				return
			}
			t.awaitTransfer(r, m)
		})
	return nil
}

func allOf[T any](list []T, ok func(T) bool) bool {
	return !slices.ContainsFunc(list, func(x T) bool { return !ok(x) })
}

func (t *operators) awaitTransfer(r *request, m catalogue.Move) {
	switch {
	case t.Placement.term != t.term: // the range was the system range, and placement moved with it
		r.respond(nil, notReady())
	case t.view.Leader(m.Range, t.now) == m.To:
		r.respond(&wire.PlacementReply{}, nil)
	case t.view.Catalogue.Moves.Get(catalogue.MoveKey(m.Range)) == nil:
		r.respond(nil, fault.New(fault.Unavailable, "node %d could not take over range %d",
			m.To, m.Range).OnRange(m.Range).
			WithRemedy("see that the node runs, and try again"))
	case r.deadline != 0 && t.now.Add(resubmitDelay) >= r.deadline:
		r.respond(nil, fault.New(fault.Deadline, "node %d has not taken over range %d yet",
			m.To, m.Range).OnRange(m.Range).
			WithRemedy("it goes on: see almanac cluster operators"))
	default:
		t.after(resubmitDelay, func() { t.awaitTransfer(r, m) })
	}
}

// cancelMove ends a move that a user ordered. Replicas that are under way stay, or go.
func (t *operators) cancelMove(r *request, id base.RangeID) error {
	if t.view.Catalogue.Moves.Get(catalogue.MoveKey(id)) != nil {
		return t.commit(r, &wire.PlacementReply{}, remove(base.PointSpan(catalogue.MoveKey(id))))
	}
	all := t.view.Pass(t.now).Operators()
	i := slices.IndexFunc(all, func(o allocator.Operator) bool { return o.Range == id })
	if i < 0 {
		return fault.New(fault.NotFound, "there is no operator %d",
			id).WithRemedy("see almanac cluster operators --all")
	}
	if t.view.Catalogue.Range(id).Target > 0 {
		return fault.New(fault.Invalid, "operator %d is no move: a user wants this number of replicas", id).OnRange(id).
			WithRemedy("almanac cluster chain remove changes that")
	}
	return fault.New(fault.Invalid, "nobody ordered operator %d: it is there because %s",
		id, all[i].Reason).OnRange(id).
		WithRemedy("end its reason: almanac cluster undrain ends a drain, almanac cluster set balance off keeps " +
			"replicas where they are")
}

// endMoves deletes the records of moves that have ended.
func (t *operators) endMoves(moves []catalogue.Move, reason []string) {
	for i, m := range moves {
		if t.ending[m.Range] {
			continue
		}
		t.ending[m.Range] = true
		t.opts.Logger.Info("a move that was ordered has ended", "range", m.Range, "from", m.From, "to", m.To, "why",
			cmp.Or(reason[i], "it is done"))
		t.later(func(t *term) {
			t.write([]mvcc.Op{remove(base.PointSpan(catalogue.MoveKey(m.Range)))}, func(base.Timestamp, error) {
				delete(t.operators.ending, m.Range)
			})
		})
	}
}

// watched is an operator and its history in this term.
type watched struct {
	allocator.Operator
	began, progressed clock.Mono
}

// stuckTimeout is how long an operator that has begun may make no progress before users should look.
const stuckTimeout = 5 * time.Minute

// watch notes since when there are operators, and when each made progress.
func (t *operators) watch(all []allocator.Operator) {
	known := t.watched
	t.watched = make(map[base.RangeID]watched)
	for _, o := range all {
		w, ok := known[o.Range]
		if !ok || w.Kind != o.Kind {
			w.began = t.now
		}
		if w.Operator != o {
			w.progressed = t.now
		}
		w.Operator = o
		t.watched[o.Range] = w
	}
}

func (t *operators) all() (list []wire.Operator) {
	for _, o := range t.view.Pass(t.now).Operators() {
		x := wire.Operator{Operator: o, Stuck: t.stuck(o)}
		if w, ok := t.watched[o.Range]; ok {
			x.Age = t.now.Sub(w.began)
		}
		list = append(list, x)
	}
	return list
}

// unfinished says which drains there are, and which operators make no progress.
func (t *operators) unfinished() (list []wire.Problem) {
	status := t.view.Status(t.now)
	for _, d := range t.view.Catalogue.Drains.All() {
		s := status[d.Node]
		if s.State == allocator.Drained {
			list = append(list, wire.Problem{
				Text:  fmt.Sprintf("node %d is drained, until you remove or undrain it", d.Node),
				Nodes: []base.NodeID{d.Node},
			})
			continue
		}
		list = append(list, wire.Problem{Nodes: []base.NodeID{d.Node},
			Text: fmt.Sprintf("node %d is being drained: %d ranges still have replicas there, and it leads %d",
				d.Node, s.Ranges, s.Leaders)})
	}
	for _, o := range t.view.Pass(t.now).Operators() {
		if t.stuck(o) {
			list = append(list, wire.Problem{Ranges: []base.RangeID{o.Range},
				Text: fmt.Sprintf("range %d should change its replicas because %s, and has made no progress for %v",
					o.Range, o.Reason, stuckTimeout)})
		}
	}
	return list
}

// stuck says whether an operator has begun and makes no progress.
func (t *operators) stuck(o allocator.Operator) bool {
	w, known := t.watched[o.Range]
	return known && o.Runs && t.now.Sub(w.progressed) > stuckTimeout
}
