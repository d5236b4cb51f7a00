package placement

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// term is the state of the placement service while this node leads the system range, for one Raft
// term. The service reads the cluster's metadata (the catalogue) once per term. After that, it
// applies each of its own writes to the in-memory copy.
//
// At the start of a term, the service rewrites the catalogue's cluster record. That record's
// revision is a fencing token: later writes succeed only if it is unchanged. So once this leader
// has read the catalogue, no delayed write by an earlier leader can take effect.
type term struct {
	*Placement
	number    uint64
	ready     bool           // the catalogue has been read
	fence     base.Timestamp // fencing token: the revision of this term's write to the cluster record
	asOf      base.Timestamp // when the catalogue last changed
	nodesAt   base.Timestamp // when a node's record last changed
	view      *allocator.View
	waiting   []*request
	writing   bool                  // a catalogue write is in flight, so queued requests must wait
	creations int                   // topics and keyspaces whose ranges are being created
	changing  map[base.RangeID]bool // ranges with a membership or protocol change in flight
	splitting map[base.RangeID]bool // ranges whose split is not fully recorded in the catalogue yet
	// leadership transfers to request from each node in its next heartbeat response
	transfers   map[base.NodeID][]allocator.Transfer
	wakes       map[base.NodeID][]base.RangeID // likewise, the replicas to wake
	permissions map[base.NodeID]permissionsReport
	cronosNames map[base.NodeID]string // see wire.Heartbeat.CronosName
	// deaf holds the time of the last heartbeat of each node that receives no responses.
	deaf    map[base.NodeID]clock.Mono
	sweepAt clock.Mono   // time of the next cleanup of dropped ranges
	swept   base.RangeID // the next cleanup of dropped ranges resumes after this range

	// These are the components of the placement service. Each one has its own state for this term.
	planner   planner
	sizes     sizes
	merges    merges
	histories histories
	chains    chains
	operators operators
	owners    owners
	quotas    quotas
}

// writeTimeout is the timeout of a write to the system range.
const writeTimeout = 10 * time.Second

// notReady returns the error for requests that arrive before the placement service has loaded the
// catalogue. Until then, the service cannot tell whether a record exists.
func notReady() *fault.Error {
	return fault.New(fault.Unavailable,
		"the cluster has a new leader, which has not loaded the catalogue of nodes and ranges yet").
		WithRemedy(
			"retry in a moment; if the error persists, check that a majority of the nodes listed in --join is running")
}

// begin starts the service for a new Raft term of the system range. It first rewrites the
// catalogue's cluster record, so that writes by earlier leaders fail. It then reads the catalogue.
// In a new cluster, it also writes the initial records.
func (p *Placement) begin(number uint64) {
	t := &term{
		Placement:   p,
		number:      number,
		view:        allocator.NewView(p.now, p.opts.DeadAfter),
		changing:    make(map[base.RangeID]bool),
		splitting:   make(map[base.RangeID]bool),
		wakes:       make(map[base.NodeID][]base.RangeID),
		permissions: make(map[base.NodeID]permissionsReport),
		cronosNames: make(map[base.NodeID]string),
		deaf:        make(map[base.NodeID]clock.Mono),
	}
	t.planner.term = t
	t.sizes = sizes{
		term: t, halving: make(map[base.RangeID]bool), unsplittable: make(map[base.RangeID]unsplittable),
		undivided: make(map[base.RangeID]undivided),
	}
	t.merges = merges{term: t, running: make(map[base.RangeID]*merge)}
	t.histories = histories{term: t, raising: make(map[base.RangeID]bool)}
	t.chains.term = t
	t.operators = operators{term: t, ending: make(map[base.RangeID]bool)}
	t.owners = owners{term: t, deletions: make(map[catalogue.Deletion]*deletion)}
	p.term = t
	takeOver := &mvcc.Txn{Compares: []mvcc.Compare{unchanged(catalogue.ClusterKey(), 0)}}
	for _, r := range p.opts.Bootstrap.Records() {
		takeOver.Then = append(takeOver.Then, put(r.Key, r.Value))
	}
	// A new cluster has no release to return to.
	takeOver.Then = append(takeOver.Then, put(catalogue.ConvertedKey(command.Level), nil))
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
			p.opts.Logger.Debug("the placement service cannot take over the catalogue on this node yet", "err", err)
			t.end(notReady())
		}
	})
}

// read loads the catalogue into memory, as of the timestamp `at`. The caller passes the revision of
// this term's first write.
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
	// The term has rejected all heartbeats so far, for seconds if it had to wait for the oracle. A
	// live node needs time to report before it may count as dead, but the whole of DeadAfter would
	// let the loss of a node cost more than 10 s.
	t.view.Since = max(t.view.Since, t.now.Add(-t.opts.DeadAfter/2))
	t.fence, t.asOf, t.nodesAt, t.ready = at, at, at, true
	t.raiseLevel()
	return nil
}

// end ends the term, and fails all queued requests with the given error. If this node still leads
// the system range, the next tick starts a new term.
func (t *term) end(reason error) {
	if t.Placement.term == t {
		t.Placement.term = nil
		// reset the metric, because the next placement leader takes over reporting it
		t.opts.Observe.ChainsUnavailable(0)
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

// rejectIfExpired fails a request whose deadline has passed, and reports whether it did.
func (t *term) rejectIfExpired(r *request) bool {
	if r.deadline == 0 || t.now < r.deadline {
		return false
	}
	r.respond(nil, fault.New(fault.Deadline,
		"the request timed out while waiting for earlier changes to the cluster metadata").
		OnRange(base.SystemRange).WithRemedy("retry the request"))
	return true
}

// next runs queued requests until one of them starts a write to the catalogue. The remaining
// requests wait for that write, so that each request sees all earlier changes. Only catalogue
// writes block the queue. A request leaves the queue before it waits for another range or node, so
// an unresponsive node delays no other request.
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
			t.end(notReady()) // the in-memory copy of the catalogue may be stale
		}
		t.next()
	})
}

// apply applies a committed change to the in-memory copy of the catalogue.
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

// propose commits a transaction in the system range. If the state machine rejects the command, done
// receives the rejection as an error.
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

// unchanged returns a compare that is true if the key's modification revision equals rev. If rev is
// 0, the compare is true if the key does not exist.
func unchanged(key []byte, rev base.Timestamp) mvcc.Compare {
	return mvcc.Compare{Span: base.PointSpan(key), Target: mvcc.TargetMod, Relation: mvcc.Equal, Number: int64(rev)}
}
