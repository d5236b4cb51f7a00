package placement

import (
	"cmp"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// chains carries out the next steps of ranges that are chains. What a step begins is done, or given
// up, before the range takes another one.
type chains struct{ *term }

const (
	// fenceTimeout bounds the question to a replica that should take no part any more.
	fenceTimeout = time.Second
	// confirmTimeout bounds the question whether this node still leads the system range.
	confirmTimeout = time.Second
)

func (t *chains) execute(steps []allocator.ChainStep) {
	var records []allocator.ChainStep
	for _, s := range steps {
		if !t.changing[s.Range] && t.begin(s) {
			records = append(records, s)
		}
	}
	if len(records) > 0 {
		t.write(records, func(error) {}) // the next look goes on
	}
}

// begin remembers a step, and asks a replica to take no part any more if that is the step. It
// returns true if the step's record is to be written.
func (t *chains) begin(s allocator.ChainStep) bool {
	past := t.view.Pasts.Of(s.Range)
	changed := past.Reason != s.Reason
	past.Decided(s.Chain, s.Decision, t.now)
	if s.Record == nil && s.Fence.Replica == 0 {
		if changed {
			t.opts.Logger.Warn("a chain waits for a node", "range", s.Range, "node", s.Waits, "why", s.Reason)
		}
		return false
	}
	t.changing[s.Range] = true
	if s.Record != nil {
		return true
	}
	t.opts.Logger.Info("a replica is to take no part in its chain", "range", s.Range, "node", s.Fence.Node,
		"why", s.Reason)
	t.call(s.Fence.Node, wire.MethodFence, s.Range, &wire.Fence{Epoch: s.Chain.Epoch}, fenceTimeout, func(err error) {
		delete(t.changing, s.Range)
		if err != nil {
			t.view.Leases.Deny(s.Fence, t.now.Add(2*fenceTimeout)) // by then it was asked again
			return
		}
		past.Fenced(s.Fence.Replica, s.Chain.Epoch)
		t.planner.scheduleAt(t.now) // writes wait for the record without it
	})
	return false
}

// endLogs has orderers end the logs of ranges that should change their protocols. If one does not,
// the next looks try again.
func (t *chains) endLogs(list []allocator.Ending) {
	for _, x := range list {
		if t.changing[x.Range] || t.splitting[x.Range] || t.sizes.halving[x.Range] {
			delete(t.view.Passing, x.Range)
			continue
		}
		t.changing[x.Range] = true
		log := t.opts.Logger.With("range", x.Range, "protocol", x.Seal.To)
		log.Info("a range is about to change its protocol")
		t.call(x.To, wire.MethodSeal, x.Range, &x.Seal, replicaTimeout, func(err error) {
			delete(t.changing, x.Range)
			if err != nil {
				delete(t.view.Passing, x.Range)
				log.Info("a range keeps its protocol for now", "err", err)
			}
		})
	}
}

// write writes the next records of chains, and then calls done, with an error of kind Conflict if
// they came too late. Until the outcome is known, no node gets a lease on whose end they rely.
func (t *chains) write(steps []allocator.ChainStep, done func(error)) {
	var lapsed []base.ReplicaDescriptor
	for _, s := range steps {
		lapsed = append(lapsed, s.Lapsed...)
	}
	lift := t.view.Leases.Bar(lapsed)
	finish := func(err error) {
		lift()
		for _, s := range steps {
			delete(t.changing, s.Range)
		}
		done(err)
	}
	t.later(func(now *term) {
		if now != t.term {
			return // the next one decides anew
		}
		var ops []mvcc.Op
		var written []base.RangeDescriptor
		var causes []observe.Cause
		for _, s := range steps {
			d := t.view.Catalogue.Range(s.Range)
			if d == nil || d.ConfigEpoch != s.Chain.Epoch {
				continue
			}
			next := *d
			s.Record.Install(&next)
			next.Protocol, next.Target = cmp.Or(s.Protocol, d.Protocol), s.Target
			t.opts.Logger.Info("a chain gets its next record", "range", s.Range, "epoch", next.ConfigEpoch, "why",
				s.Reason, "members", next.Replicas)
			ops = append(ops, put(catalogue.RangeKey(next.Span), catalogue.RangeTable.Encode(&next)))
			if s.Then != nil {
				ops = append(ops, put(catalogue.MoveKey(s.Range), catalogue.MoveTable.Encode(s.Then)))
			}
			written, causes = append(written, next), append(causes, s.Cause)
		}
		if len(ops) == 0 {
			finish(fault.New(fault.Conflict, "the chain has another record by now"))
			return
		}
		t.term.write(ops, func(asOf base.Timestamp, err error) {
			if err == nil {
				for _, c := range causes {
					t.opts.Observe.ChainChanged(c)
				}
				t.notifyMembers(written, asOf)
			}
			finish(err)
		})
	})
}

// notifyMembers sends new records to the nodes that have replicas. Those that do not hear of them get
// them with the answers to their reports.
func (t *chains) notifyMembers(written []base.RangeDescriptor, asOf base.Timestamp) {
	for _, d := range written {
		for _, r := range d.Replicas {
			if r.Role == base.RoleOrphan {
				continue // the answer to its node's report also tells the router there
			}
			t.call(r.Node, wire.MethodReplicaCreate, d.Range, &wire.ReplicaCreate{Descriptor: d, AsOf: asOf},
				replicaTimeout, func(error) {})
		}
	}
}

// lease answers a report, with a lease if the node has active replicas of chains. Before the answer
// leaves, this node makes sure that it still leads the system range: else another placement may
// rely on the lease's end, or on that of the rights that the node goes by. A node of an earlier
// version does not read exceptions, so it gets no lease while there are any.
func (t *chains) lease(r *request, from *catalogue.Node, reply *wire.HeartbeatReply) {
	reads := from.Level >= command.ExceptLevel || len(reply.Except) == 0
	if !reads {
		reply.Except = nil
	}
	grants := !reply.Resend && reads && t.view.Nodes[from.Node].Chained() &&
		t.view.Leases.Grant(from.Node, from.Instance, t.now)
	if !grants && reply.Permissions == 0 {
		r.respond(reply, nil)
		return
	}
	t.call(t.opts.Store.Node(), wire.MethodReadIndex, base.SystemRange, &wire.ReadIndex{Newest: true}, confirmTimeout,
		func(err error) {
			if reply.Lease = grants && err == nil; err != nil {
				reply.Permissions = 0
			}
			r.respond(reply, nil)
		})
}
