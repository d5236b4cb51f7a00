package placement

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// term is what placement knows while this node leads the system range in one term. It reads the
// catalogue once, and from then on changes its copy by what it writes.
//
// At its beginning it writes the cluster's record anew, and all its later writes require that
// record to be unchanged. So nothing that an earlier leader decided can take effect after the
// catalogue was read.
type term struct {
	*Placement
	number      uint64
	ready       bool           // the catalogue was read
	fence       base.Timestamp // when this term wrote the cluster's record
	asOf        base.Timestamp // when the catalogue last changed
	nodesAt     base.Timestamp // when a node's record last changed
	view        *allocator.View
	waiting     []*request
	writing     bool                                 // the requests wait for a write
	changing    map[base.RangeID]bool                // ranges whose orderers were asked to change members
	splitting   map[base.RangeID]bool                // ranges that are being split, until the catalogue has both halves
	transfers   map[base.NodeID][]allocator.Transfer // for the next answers to heartbeats
	permissions map[base.NodeID]permissionsReport
	sweepAt     clock.Mono   // when to look at dropped ranges again
	swept       base.RangeID // the last one that was looked at

	// The parts of placement's work, each with what only it must remember.
	planner   planner
	sizes     sizes
	histories histories
	chains    chains
	operators operators
	owners    owners
}

// writeTimeout bounds a write to the system range.
const writeTimeout = 10 * time.Second

// notReady is the error before the catalogue was read: a record that it lacks is unknown, not
// missing.
func notReady() *fault.Error {
	return fault.New(fault.Unavailable, "the cluster has a new leader, which does not know its nodes and ranges yet").
		WithRemedy("try again in a moment; if it stays so, see that a majority of the nodes in --join runs")
}

// begin takes over the catalogue. The first leader of the system range writes the first records.
func (p *Placement) begin(number uint64) {
	t := &term{
		Placement:   p,
		number:      number,
		view:        allocator.NewView(p.now, p.opts.DeadAfter),
		changing:    make(map[base.RangeID]bool),
		splitting:   make(map[base.RangeID]bool),
		permissions: make(map[base.NodeID]permissionsReport),
	}
	t.planner.term = t
	t.sizes = sizes{term: t, halving: make(map[base.RangeID]bool), unsplittable: make(map[base.RangeID]unsplittable)}
	t.histories = histories{term: t, raising: make(map[base.RangeID]bool)}
	t.chains.term = t
	t.operators = operators{term: t, ending: make(map[base.RangeID]bool)}
	t.owners = owners{term: t, deletions: make(map[catalogue.Deletion]*deletion)}
	p.term = t
	takeOver := &mvcc.Txn{Compares: []mvcc.Compare{unchanged(catalogue.ClusterKey(), 0)}}
	for _, r := range p.opts.Bootstrap.Records() {
		takeOver.Then = append(takeOver.Then, put(r.Key, r.Value))
	}
	if p.opts.Closed {
		takeOver.Then = append(takeOver.Then,
			put(catalogue.RulesKey(), catalogue.RulesTable.Encode(&rbac.Rules{On: true, Changes: 1})))
	}
	takeOver.Else = takeOver.Then[:1]
	t.propose(takeOver, func(res command.Result, err error) {
		if err == nil {
			err = t.read(res.Timestamp)
		}
		if err != nil {
			p.opts.Logger.Debug("cannot take over the catalogue yet", "err", err)
			t.end(notReady())
		}
	})
}

// read copies the catalogue as of the term's first write.
func (t *term) read(at base.Timestamp) error {
	all := []wire.Read{{Span: keys.KeyspaceSpan(base.SystemKeyspace)}}
	reply, err := t.opts.Store.ReadLocal(nil, base.SystemRange, all, at)
	if err != nil {
		return err
	}
	for _, kv := range reply.Results[0].KVs {
		if err := t.view.Catalogue.Put(kv.Key, kv.Value); err != nil {
			return err
		}
	}
	t.view.Settings = t.settings(t.view.Catalogue.Settings.All())
	t.fence, t.asOf, t.nodesAt, t.ready = at, at, at, true
	t.raiseLevel()
	return nil
}

// end ends the term and refuses the requests that wait. The next tick begins another one if this
// node still leads.
func (t *term) end(reason error) {
	if t.Placement.term == t {
		t.Placement.term = nil
		t.opts.Observe.ChainsUnavailable(0) // the next placement counts them
	}
	for _, r := range t.waiting {
		r.respond(nil, reason)
	}
	t.waiting = nil
}

func (t *term) tick() {
	t.waiting = slices.DeleteFunc(t.waiting, t.rejectIfExpired)
	if t.now >= t.planner.due {
		t.planner.plan()
	}
	if t.now >= t.sweepAt {
		t.sweepAt = t.now.Add(sweepInterval)
		t.forgetDropped()
	}
}

// rejectIfExpired refuses a request whose caller does not wait any more.
func (t *term) rejectIfExpired(r *request) bool {
	if r.deadline == 0 || t.now < r.deadline {
		return false
	}
	r.respond(nil, fault.New(fault.Deadline, "the changes of the catalogue before this one took all its time").
		OnRange(base.SystemRange).WithRemedy("try again"))
	return true
}

// next handles requests until one of them writes. So each decides with all changes before it in
// view. A request waits for the system range only. It waits for other ranges and for nodes
// outside of this order, so that a node that does not answer holds up no other request.
func (t *term) next() {
	for !t.writing && len(t.waiting) > 0 {
		r := t.waiting[0]
		t.waiting = t.waiting[1:]
		if !t.rejectIfExpired(r) {
			r.do(t, r)
		}
	}
}

// write changes the catalogue, and then calls done with the timestamp of the change.
func (t *term) write(ops []mvcc.Op, done func(asOf base.Timestamp, err error)) {
	t.writing = true
	txn := &mvcc.Txn{Compares: []mvcc.Compare{unchanged(catalogue.ClusterKey(), t.fence)}, Then: ops}
	if plant.On(plant.StalePlacement) {
		txn.Compares = nil
	}
	t.propose(txn, func(res command.Result, err error) {
		t.writing = false
		if err == nil && !res.Txn.Succeeded {
			err = fault.NotLeaderOf(base.SystemRange, 0)
		}
		if err == nil {
			err = t.apply(ops, res.Timestamp)
		}
		done(res.Timestamp, err)
		if err != nil {
			t.end(notReady()) // the copy of the catalogue may be outdated
		}
		t.next()
	})
}

// apply repeats a change in the copy of the catalogue.
func (t *term) apply(ops []mvcc.Op, at base.Timestamp) error {
	t.asOf = at
	for i := range ops {
		op := &ops[i]
		if catalogue.NodesSpan().Overlaps(op.Span) {
			t.nodesAt = at
		}
		if op.Kind == mvcc.OpDelete {
			t.view.Catalogue.Delete(op.Span)
		} else if err := t.view.Catalogue.Put(op.Span.Start, op.Value); err != nil {
			return err
		}
	}
	return nil
}

// propose commits a transaction in the system range. A refusal comes back as an error.
func (t *term) propose(txn *mvcc.Txn, done func(command.Result, error)) {
	h := command.Header{Kind: command.KindTxn}
	if v := t.opts.Store.Replica(base.SystemRange); v != nil {
		h.SpanEpoch = v.Descriptor.SpanEpoch
	}
	env, err := command.Encode(h, txn)
	if err != nil {
		t.box.post(func() { done(command.Result{}, err) })
		return
	}
	t.opts.Store.Propose(0, base.SystemRange, env, t.now.Add(writeTimeout), func(res command.Result, err error) {
		if err == nil && res.Rejection != nil {
			err = res.Rejection
		}
		t.box.post(func() { done(res, err) })
	})
}

func put(key, value []byte) mvcc.Op {
	return mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key), Value: value}
}

func remove(span base.Span) mvcc.Op { return mvcc.Op{Kind: mvcc.OpDelete, Span: span} }

// unchanged is true while a key's newest version is the one with modification revision rev;
// with rev 0, while the key does not exist.
func unchanged(key []byte, rev base.Timestamp) mvcc.Compare {
	return mvcc.Compare{Span: base.PointSpan(key), Target: mvcc.TargetMod, Relation: mvcc.Equal, Number: int64(rev)}
}
