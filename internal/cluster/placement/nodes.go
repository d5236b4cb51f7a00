package placement

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// removed reports whether a node has been removed from the cluster. Node IDs are allocated from a
// counter and never reused. An allocated ID without a catalogue record therefore belongs to a
// removed node.
func (t *term) removed(id base.NodeID) bool {
	return id > 0 && id < t.view.Catalogue.Counters.Node && t.view.Catalogue.Node(id) == nil
}

// orderNode drains, undrains or removes a node, and responds with the status of all nodes. It is
// idempotent, so callers may retry it.
func (t *operators) orderNode(r *request, req *wire.NodeOrder) error {
	if !t.complete(r) {
		return nil
	}
	if t.removed(req.Node) && req.Do == wire.RemoveNode {
		r.respond(&wire.PlacementReply{Reports: t.reports(base.Span{})}, nil)
		return nil
	}
	if t.view.Catalogue.Node(req.Node) == nil {
		return fault.New(fault.NotFound, "the cluster has no node %d",
			req.Node).WithRemedy("see `almanac cluster nodes`")
	}
	respond := func(err error) { r.respond(&wire.PlacementReply{Reports: t.reports(base.Span{})}, err) }
	ops := []mvcc.Op{remove(base.PointSpan(catalogue.DrainKey(req.Node)))}
	switch req.Do {
	case wire.DrainNode, wire.DrainLeaders:
		drain := catalogue.Drain{Node: req.Node, OnlyLeaders: req.Do == wire.DrainLeaders}
		if err := t.view.MayDrain(drain, t.now); err != nil {
			return err
		}
		ops = []mvcc.Op{put(catalogue.DrainKey(req.Node), catalogue.DrainTable.Encode(&drain))}
	case wire.RemoveNode:
		// Wait for fresh heartbeats, so that a node that has just died does not count as alive.
		if !t.view.AllReportedSince(r.arrived, t.now) {
			t.after(resubmitDelay, func() { t.submit(r) })
			return nil
		}
		if err := t.view.MayRemove(req.Node, t.now); err != nil {
			return err
		}
		t.removeNode(req.Node, respond)
		return nil
	}
	t.write(ops, func(_ base.Timestamp, err error) { respond(err) })
	return nil
}

// removeNode deletes a node's records from the catalogue, and then forgets its reports.
func (t *term) removeNode(id base.NodeID, done func(error)) {
	ops := []mvcc.Op{remove(base.PointSpan(catalogue.DrainKey(id))), remove(base.PointSpan(catalogue.NodeKey(id)))}
	t.write(append(ops, restartDelay(t.view.Catalogue.Node(id))...), func(_ base.Timestamp, err error) {
		if err == nil {
			t.view.Forget(id)
		}
		done(err)
	})
}

// removeReplaced removes a node that a new node has replaced. Its record would otherwise count as
// an unreachable node forever, and would delay permission changes and upgrades.
func (t *term) removeReplaced() {
	if t.writing { // a later planning pass retries
		return
	}
	if id := t.view.Replaced(); id != 0 {
		t.opts.Logger.Info("removing a node, because a new node has taken its address and its ranges", "node", id)
		t.removeNode(id, func(error) {})
	}
}
