package mvcc

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Commit says how a transaction is committed.
type Commit struct {
	At          base.Timestamp  // the commit timestamp, above that of every version in the view
	GCThreshold base.Timestamp  // reads below it are refused
	Respond     bool            // a client waits for the result
	Live        *int64          // Apply adds by how much it changes LiveBytes; nil: nobody counts them
	Old         *int64          // the same of OldBytes
	RequestLog  RangeRequestLog // what is known of other tries of the range's requests
	// what the transaction may read and write, if others may have locks in the range; else nil
	Touches []base.Span
	Closed  bool // the range takes no new writes
	base.RequestAttempt
}

// Apply evaluates a transaction at its commit timestamp. All compares, nested ones included, see
// the state before the transaction; operations see what earlier ones wrote.
//
// If another try of the request took effect, Apply changes nothing and returns the answer that this
// try got, or would have got. The timestamp that Apply returns is that of the effect, also with an
// error: an answer that read history may be Compacted by now.
//
// Without c.Answer, Apply skips range reads and previous versions, which only a client needs,
// and the result holds Succeeded alone.
//
// A fault of kind Invalid, NotFound, Compacted or FutureRevision refuses the
// transaction, which changes no key. Any other error is of storage or corruption; the
// view is then to be dropped.
func Apply(v storage.View, txn *Txn, c Commit) (*TxnResult, base.Timestamp, error) {
	a := c.applier(v)
	defer a.end()
	a.branches = a.first[:0]
	if c.Request != (base.RequestID{}) && !plant.On(plant.RequestsForgotten) {
		if err := a.findEarlier(txn); err != nil {
			return nil, 0, err
		}
		c.RequestLog.add(c.Request, c.At)
	}
	if a.read.redo == 0 && (c.Touches != nil || c.Closed) { // without a trace, because it may be tried again
		if err := a.checkWritable(); err != nil {
			if c.IsRetry && plant.On(plant.LockLeavesTrace) {
				_ = a.leaveTrace(txn)
			}
			return nil, 0, err
		}
	}
	res, err := a.evaluate(txn)
	if c.IsRetry && !a.wrote && !plant.On(plant.TraceOmitted) {
		if e := a.leaveTrace(txn); e != nil {
			err = e
		}
	}
	return res, a.At, err
}

// applier is one application of a transaction.
type applier struct {
	Commit
	view     storage.View
	read     reader
	wrote    bool    // this try or the earlier one that it repeats
	newest   newest  // of the key that the request was last looked for in
	branches []bool  // whether the compares held, for each transaction in running order
	first    [1]bool // room for branches: most transactions contain no other
	key, val []byte  // buffers
}

// applier returns an applier for one command. end gives it back.
func (c *Commit) applier(v storage.View) *applier {
	a := c.RequestLog.applier()
	a.Commit, a.view, a.read.r = *c, v, v
	return a
}

// checkWritable refuses a transaction that meets a lock of another one, or a closed range. Locks come
// first: who is refused for good must know that none of his other attempts can be committed any
// more.
func (a *applier) checkWritable() error {
	if err := Locked(a.view, a.Touches, base.MaxTimestamp); err != nil && !plant.On(plant.LocksIgnored) {
		return err
	}
	if a.Closed && !plant.On(plant.ClosingIgnored) {
		return fault.New(fault.NotFound, "the keyspace is being deleted")
	}
	return nil
}

// maxReusedBuffer is the size of the largest buffer that the next application gets.
const maxReusedBuffer = 64 << 10

// end forgets all but the buffers.
func (a *applier) end() {
	reused := applier{key: a.key, val: a.val}
	reused.read.buf = a.read.buf
	if max(cap(a.key), cap(a.val), cap(a.read.buf)) > maxReusedBuffer {
		reused = applier{}
	}
	*a = reused
}

func (a *applier) evaluate(txn *Txn) (*TxnResult, error) {
	if err := a.decide(txn, 1); err != nil {
		return nil, err
	}
	res := &TxnResult{}
	if err := a.run(txn, res); err != nil {
		return nil, err
	}
	return res, nil
}

// decide chooses the branch of txn and of those nested in it, and checks the operations
// there. It writes nothing.
func (a *applier) decide(txn *Txn, depth int) error {
	if depth > MaxDepth {
		return errTooDeep()
	}
	ok, err := a.holdAll(txn.Compares)
	if err != nil {
		return err
	}
	a.branches = append(a.branches, ok)
	ops := txn.Branch(ok)
	for i := range ops {
		if err := a.check(&ops[i], depth); err != nil {
			return err
		}
	}
	return nil
}

// Branch returns the operations to run if the compares held, or else the others.
func (t *Txn) Branch(succeeded bool) []Op {
	if succeeded {
		return t.Then
	}
	return t.Else
}

// check refuses an operation that cannot be done.
func (a *applier) check(op *Op, depth int) error {
	if err := op.wellFormed(); err != nil {
		return err
	}
	switch op.Kind {
	case OpRange:
		return CheckAt(op.Range.At, a.GCThreshold, a.At)
	case OpPut:
		if !op.IgnoreValue && !op.IgnoreLease {
			return nil
		}
		_, size, err := a.read.get(op.Span.Start, a.At, false)
		if err == nil && size == 0 {
			err = errNoKeyToKeep()
		}
		return err
	case OpTxn:
		return a.decide(op.Txn, depth+1)
	}
	return nil
}

func errNoKeyToKeep() error {
	return fault.New(fault.NotFound, "a put keeps the value or lease of a key that does not exist")
}

// CheckAt refuses a read at a timestamp below the history horizon (fault.Compacted) or
// above newest (fault.FutureRevision). A timestamp of 0 asks for the newest version
// and always passes.
func CheckAt(at, gcThreshold, newest base.Timestamp) error {
	switch {
	case at == 0:
		return nil
	case at < gcThreshold:
		return fault.New(fault.Compacted, "timestamp %d is below the history horizon %d", uint64(at), uint64(gcThreshold)).
			WithRemedy("read at %d or later", uint64(gcThreshold))
	case at > newest:
		return fault.New(fault.FutureRevision, "timestamp %d is above the newest issued, %d",
			uint64(at), uint64(newest)).
			WithRemedy("read without a timestamp, or at one that an earlier answer returned")
	}
	return nil
}

func (a *applier) holdAll(cs []Compare) (bool, error) {
	for i := range cs {
		c := &cs[i]
		ok, err := c.holds(func(f func(*KeyValue) bool) error { return a.read.visit(c.Span, a.At, f) })
		if err != nil || !ok {
			return false, err
		}
	}
	return true, nil
}

// holds evaluates a compare. visit calls a function with the version of each key in its span, until
// that returns false.
func (c *Compare) holds(visit func(func(*KeyValue) bool) error) (bool, error) {
	any, ok := false, true
	err := visit(func(kv *KeyValue) bool {
		any, ok = true, c.matches(kv)
		return ok
	})
	if err == nil && !any {
		ok = c.Target != TargetValue && c.matches(&KeyValue{})
	}
	return ok, err
}

// matches says whether one version of a key relates to the operand.
func (c *Compare) matches(kv *KeyValue) bool {
	var d int
	switch c.Target {
	case TargetVersion:
		d = cmp.Compare(kv.Version, c.Number)
	case TargetCreate:
		d = cmp.Compare(int64(kv.CreateRevision), c.Number)
	case TargetMod:
		d = cmp.Compare(int64(kv.ModRevision), c.Number)
	case TargetValue:
		d = bytes.Compare(kv.Value, c.Value)
	case TargetLease:
		d = cmp.Compare(kv.Lease, c.Number)
	default:
		return false
	}
	switch c.Relation {
	case Equal:
		return d == 0
	case Greater:
		return d > 0
	case Less:
		return d < 0
	case NotEqual:
		return d != 0
	}
	return false
}

// run runs the operations that decide chose.
func (a *applier) run(txn *Txn, res *TxnResult) error {
	res.Succeeded = a.branches[0]
	a.branches = a.branches[1:]
	ops := txn.Branch(res.Succeeded)
	if a.Respond && len(ops) > 0 {
		res.Ops = make([]OpResult, len(ops))
	}
	var discarded OpResult
	for i := range ops {
		out := &discarded
		if a.Respond {
			out = &res.Ops[i]
		}
		out.Kind = ops[i].Kind
		if err := a.do(&ops[i], out); err != nil {
			return err
		}
	}
	return nil
}

func (a *applier) do(op *Op, out *OpResult) (err error) {
	switch op.Kind {
	case OpRange:
		if a.Respond {
			o := op.Range
			if o.At == 0 {
				o.At = a.At
			}
			out.Range, err = a.read.rangeRead(op.Span, &o)
		}
	case OpPut:
		err = a.put(op, out)
	case OpDelete:
		err = a.delete(op, out)
	case OpTxn:
		out.Txn = &TxnResult{}
		err = a.run(op.Txn, out.Txn)
	}
	return err
}

func (a *applier) put(op *Op, out *OpResult) error {
	wantPrev := op.PrevKV && a.Respond
	prev, size, err := a.previous(op.Span.Start, op.IgnoreValue || wantPrev)
	if err != nil {
		return err
	}
	found := size > 0
	kv := KeyValue{Value: op.Value, Lease: op.Lease, CreateRevision: a.At, ModRevision: a.At, Version: 1}
	if found {
		kv.CreateRevision, kv.Version = prev.CreateRevision, prev.Version+1
	}
	if op.IgnoreValue {
		kv.Value = prev.Value
	}
	if op.IgnoreLease {
		kv.Lease = prev.Lease
	}
	if found && wantPrev {
		prev.Key = bytes.Clone(prev.Key)
		out.Prev = []KeyValue{prev}
	}
	a.key = keys.AppendVersion(a.key[:0], op.Span.Start, a.At)
	a.val = appendVersion(a.val[:0], &kv, a.At, a.Request)
	a.read.redid(op.Span)
	return a.write(a.key, a.val, len(op.Span.Start)+len(kv.Value)-size, size)
}

// previous returns the version that a put replaces, as get does.
func (a *applier) previous(key []byte, value bool) (kv KeyValue, size int, err error) {
	if n := &a.newest; !value && !a.wrote && n.key != nil && bytes.Equal(n.key, key) {
		return n.kv, n.size, nil
	}
	return a.read.get(key, a.At, value)
}

// write writes a version, unless an earlier try has written it. It adds so many live and old bytes.
func (a *applier) write(key, value []byte, live, old int) error {
	a.wrote = true
	if a.read.redo != 0 {
		return nil
	}
	if a.Live != nil {
		*a.Live += int64(live)
	}
	return a.set(key, value, old)
}

func (a *applier) set(key, value []byte, old int) error {
	if a.Old != nil {
		*a.Old += int64(old)
	}
	return a.view.Set(key, value)
}

// delete writes a tombstone for each key that exists. The keys are collected before
// the first write, so that no iterator is open across writes.
func (a *applier) delete(op *Op, out *OpResult) error {
	wantPrev := op.PrevKV && a.Respond
	a.key = a.key[:0]
	type end struct{ key, size, old int }
	var ends []end
	err := a.read.visit(op.Span, a.At, func(kv *KeyValue) bool {
		a.key = keys.AppendVersion(a.key, kv.Key, a.At)
		ends = append(ends, end{len(a.key), kv.size(), kv.size() + len(kv.Key)})
		if wantPrev {
			out.Prev = append(out.Prev, a.read.clone(kv, true))
		}
		return true
	})
	if err != nil {
		return err
	}
	out.Deleted = int64(len(ends))
	a.read.redid(op.Span)
	a.val = appendTombstone(a.val[:0], a.Request)
	start := 0
	for _, end := range ends {
		if err := a.write(a.key[start:end.key], a.val, -end.size, end.old); err != nil {
			return err
		}
		start = end.key
	}
	return nil
}
