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

// resubmitDelay is how long a request waits before it rechecks a condition, such as the completion
// of a membership change or leadership transfer.
const resubmitDelay = 20 * time.Millisecond

// operators tracks placement tasks, such as replica moves, and reports their progress. It also
// handles two kinds of user request: moving a range, and moving all replicas off a node (draining).
type operators struct {
	*term
	watched map[base.RangeID]watched
	ending  map[base.RangeID]bool // ranges whose move has ended, while the move's catalogue record is being deleted
}

// orderMove stores a user's request to move a replica or to transfer leadership. For a replica
// move, it responds as soon as the request is stored. For a leadership transfer, which is quick, it
// waits for completion before it responds.
func (t *operators) orderMove(r *request, m catalogue.Move) error {
	if !t.complete(r) {
		return nil
	}
	if err := t.view.Pass(t.now).MayMove(m); err != nil {
		return err
	}
	settled := func(r base.ReplicaDescriptor) bool { return r.Role.Settled() }
	// Wait until the membership change in progress has finished.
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
	case t.Placement.term != t.term: // this node's term as the placement leader has ended
		r.respond(nil, notReady())
	case t.view.Leader(m.Range, t.now) == m.To:
		r.respond(&wire.PlacementReply{}, nil)
	case t.view.Catalogue.Moves.Get(catalogue.MoveKey(m.Range)) == nil:
		r.respond(nil, fault.New(fault.Unavailable, "node %d could not become the leader of range %d",
			m.To, m.Range).OnRange(m.Range).
			WithRemedy("check that the node is running, and retry"))
	case r.deadline != 0 && t.now.Add(resubmitDelay) >= r.deadline:
		r.respond(nil, fault.New(fault.Deadline, "node %d has not become the leader of range %d yet",
			m.To, m.Range).OnRange(m.Range).
			WithRemedy("the transfer continues in the background: see `almanac cluster operators`"))
	default:
		t.after(resubmitDelay, func() { t.awaitTransfer(r, m) })
	}
}

// cancelMove cancels a replica move or a leadership transfer that a user requested. If the move has
// already added a replica, a later planning pass decides whether to keep it.
func (t *operators) cancelMove(r *request, id base.RangeID) error {
	if m := t.merges.running[id]; m != nil {
		return t.merges.cancel(r, m)
	}
	if t.view.Catalogue.Moves.Get(catalogue.MoveKey(id)) != nil {
		return t.commit(r, &wire.PlacementReply{}, remove(base.PointSpan(catalogue.MoveKey(id))))
	}
	all := t.view.Pass(t.now).Operators()
	i := slices.IndexFunc(all, func(o allocator.Operator) bool { return o.Range == id })
	if i < 0 {
		return fault.New(fault.NotFound, "there is no operator %d",
			id).WithRemedy("see `almanac cluster operators --all`")
	}
	if t.view.Catalogue.Range(id).Target > 0 {
		return fault.New(fault.Invalid,
			"cannot cancel operator %d: only moves can be cancelled, and this operator applies a replica count that "+
				"a user set",
			id).OnRange(id).
			WithRemedy("lower the replica count with `almanac cluster chain remove`")
	}
	return fault.New(fault.Invalid,
		"cannot cancel operator %d: only requested moves can be cancelled, and this operator exists because %s",
		id, all[i].Reason).OnRange(id).
		WithRemedy(
			"remove the operator's cause: end a drain with `almanac cluster undrain`, or stop rebalancing with " +
				"`almanac cluster set balance off`")
}

// recordMoves stores moves that the planner has decided on, and logs the message for each.
func (t *operators) recordMoves(moves []catalogue.Move, message string) {
	if len(moves) == 0 {
		return
	}
	t.later(func(t *term) {
		var ops []mvcc.Op
		for _, m := range moves {
			if cat := t.view.Catalogue; cat.Moves.Get(catalogue.MoveKey(m.Range)) == nil &&
				cat.MergeOf(m.Range) == nil {
				t.opts.Logger.Info(message, "range", m.Range, "from", m.From, "to", m.To)
				ops = append(ops, put(catalogue.MoveKey(m.Range), catalogue.MoveTable.Encode(&m)))
			}
		}
		if len(ops) > 0 {
			t.write(ops, func(base.Timestamp, error) {}) // after a failure, a later pass decides again
		}
	})
}

// endMoves deletes the catalogue records of moves that have completed or become impossible.
func (t *operators) endMoves(moves []catalogue.Move, reason []string) {
	for i, m := range moves {
		if t.ending[m.Range] {
			continue
		}
		t.ending[m.Range] = true
		t.opts.Logger.Info("a replica move or leadership transfer has ended", "range", m.Range, "from", m.From, "to",
			m.To, "why",
			cmp.Or(reason[i], "it is done"))
		t.later(func(t *term) {
			t.write([]mvcc.Op{remove(base.PointSpan(catalogue.MoveKey(m.Range)))}, func(base.Timestamp, error) {
				delete(t.operators.ending, m.Range)
			})
		})
	}
}

// watched tracks the progress of one operator (a placement task, such as a replica move). It
// records when the current placement leader first saw the operator, and when the operator last made
// progress.
type watched struct {
	allocator.Operator
	began, progressed clock.Mono
}

// stuckTimeout is how long a running operator (a placement task) may make no progress before it is
// reported as stuck.
const stuckTimeout = 5 * time.Minute

// watch records when each operator (a placement task, such as a replica move) first appeared and
// when it last made progress.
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

// unfinished reports placement work that has not completed. It returns one Problem for each node
// that is being drained or is already drained, one for each stuck placement task, and one if new
// replicas lack disk space.
func (t *operators) unfinished() (list []wire.Problem) {
	status := t.view.Status(t.now)
	for _, d := range t.view.Catalogue.Drains.All() {
		s := status[d.Node]
		if s.State == allocator.Drained {
			list = append(list, wire.Problem{
				Text:  fmt.Sprintf("node %d is drained; remove it from the cluster or undrain it", d.Node),
				Nodes: []base.NodeID{d.Node},
			})
			continue
		}
		list = append(list, wire.Problem{Nodes: []base.NodeID{d.Node},
			Text: fmt.Sprintf("node %d is being drained: %d ranges still have replicas there, and it leads %d",
				d.Node, s.Ranges, s.Leaders)})
	}
	pass := t.view.Pass(t.now)
	for _, o := range pass.Operators() {
		if t.stuck(o) {
			change := "change its replicas"
			if o.Kind == allocator.KindMerge {
				change = "merge"
			}
			list = append(list, wire.Problem{Ranges: []base.RangeID{o.Range},
				Text: fmt.Sprintf("range %d should %s because %s, and has made no progress for %v",
					o.Range, change, o.Reason, stuckTimeout)})
		}
	}
	return append(list, shortageProblems(pass.Shortage())...)
}

// stuck reports whether a running operator (a placement task, such as a replica move) has made no
// progress for stuckTimeout.
func (t *operators) stuck(o allocator.Operator) bool {
	w, known := t.watched[o.Range]
	return known && o.Runs && t.now.Sub(w.progressed) > stuckTimeout
}
