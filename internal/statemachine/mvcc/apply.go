package mvcc

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Commit holds the parameters for applying a transaction, such as its commit timestamp.
type Commit struct {
	At          base.Timestamp  // the commit timestamp; it must be above all stored versions
	GCThreshold base.Timestamp  // reads below this timestamp are rejected
	Respond     bool            // a client is waiting for the result
	Live        *int64          // optional counter for the bytes in the keys' newest versions; Apply updates it
	Old         *int64          // optional counter for the bytes in old versions and tombstones; Apply updates it
	RequestLog  RangeRequestLog // recently applied request IDs, which speed up deduplication
	Written     WriteObserver   // may be nil
	Leases      Leases          // if nil, puts store their lease ID without checking it
	// Touches lists the spans that the transaction may read or write. Apply checks these spans for
	// locks. Touches is nil if the range has no locks.
	Touches   []base.Span
	SpanLocks *SpanLocks // the range's span locks; nil if the caller never uses any
	Closed    bool       // the range rejects new writes
	base.RequestAttempt
}

// WriteObserver is notified of the versions that puts and deletes store.
type WriteObserver interface {
	// Written receives the physical key of a version, which is valid only during the call.
	Written(physicalKey []byte)
}

// Leases gives a transaction access to the key leases of its range.
type Leases interface {
	// CheckLease returns an error if the put cannot attach its key to its lease.
	CheckLease(put *Op) error
	// Attach records that the key is attached to the lease.
	Attach(key []byte, id int64) error
	// NotFound returns the error for a lease that does not exist.
	NotFound(id int64) error
}

// Apply evaluates a transaction at its commit timestamp. All compares, including nested ones, see
// the state before the transaction. Operations see the writes of earlier operations.
//
// Apply returns the result and the timestamp at which the request took effect. If another attempt
// of the request has already taken effect, Apply changes nothing, and recomputes the result of that
// attempt. Recomputing fails with Compacted if the result needs versions below the GC threshold.
// Apply still returns the timestamp of the earlier attempt in that case.
//
// If c.Respond is false, Apply skips range reads and does not fetch previous values, because only a
// client needs them. The result then contains only Succeeded.
//
// An error of kind Invalid, NotFound, PermissionDenied, Locked, Compacted or FutureRevision rejects
// the transaction, which then changes no key. Any other error is a storage failure or corruption,
// after which the caller must discard v.
func Apply(v storage.View, txn *Txn, c Commit) (*TxnResult, base.Timestamp, error) {
	a := c.applier(v)
	defer a.end()
	a.branches = a.first[:0]
	if c.Request != (base.RequestID{}) {
		if err := a.findEarlier(txn); err != nil {
			return nil, 0, err
		}
		c.RequestLog.add(c.Request, c.At)
	}
	// If the range is closed or a key is locked, return without writing a trace of the request to
	// the store. Otherwise a retry of the request would be mistaken for a duplicate.
	if a.read.redo == 0 && (c.Touches != nil || c.Closed) {
		if err := a.checkWritable(); err != nil {
			return nil, 0, err
		}
		if err := a.awaitTombstones(c.Touches, 0); err != nil {
			return nil, 0, err
		}
	}
	res, err := a.evaluate(txn)
	if c.IsRetry && !a.wrote {
		if e := a.leaveTrace(txn); e != nil {
			err = e
		}
	}
	return res, a.At, err
}

// applier holds the state for applying one transaction.
type applier struct {
	Commit
	view     storage.View
	read     reader
	wrote    bool    // true if this attempt or an earlier one has written a key
	newest   newest  // cache: deduplication stores the newest version of a key here after reading it
	branches []bool  // for each (nested) transaction in execution order, whether its compares held
	first    [1]bool // backing array for `branches`; one element suffices without nested transactions
	key, val []byte  // reusable buffers
}

// applier returns an applier for one command. The caller must call the applier's `end` method
// afterwards.
func (c *Commit) applier(v storage.View) *applier {
	a := c.RequestLog.applier()
	a.Commit, a.view, a.read.r = *c, v, v
	return a
}

// checkWritable rejects a transaction if one of its keys is locked, or if the range is closed to
// writes.
//
// It must check locks first, because a lock may belong to an earlier attempt of the same request.
// That attempt can still commit. The error for a closed range would wrongly tell the client that
// the request has definitely failed.
func (a *applier) checkWritable() error {
	if err := Locked(a.view, a.Touches, base.MaxTimestamp); err != nil {
		return err
	}
	if err := a.passSpanLocks(); err != nil {
		return err
	}
	if a.Closed {
		return fault.New(fault.NotFound, "the keyspace is being deleted")
	}
	return nil
}

// maxReusedBuffer is the size in bytes of the largest buffer that an applier keeps for the next
// command.
const maxReusedBuffer = 64 << 10

// end resets the applier for the next command, keeping only its buffers.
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

// decide evaluates the compares of txn and of its nested transactions, to choose which branches
// run. It also validates the operations in those branches. It writes nothing.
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

// Branch returns t.Then if the compares succeeded, and t.Else otherwise.
func (t *Txn) Branch(succeeded bool) []Op {
	if succeeded {
		return t.Then
	}
	return t.Else
}

// check returns an error if an operation cannot be executed.
func (a *applier) check(op *Op, depth int) error {
	if err := op.wellFormed(); err != nil {
		return err
	}
	switch op.Kind {
	case OpRange:
		return CheckAt(op.Range.At, a.GCThreshold, a.At)
	case OpPut:
		if op.Lease != 0 && a.Leases != nil {
			if err := a.checkLease(op); err != nil {
				return err
			}
		}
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

// checkLease returns an error if a put cannot attach its key. Leases have no history, so a replay
// checks instead whether the earlier attempt has written the key.
func (a *applier) checkLease(op *Op) error {
	if a.read.redo == 0 {
		return a.Leases.CheckLease(op)
	}
	kv, _, err := (&reader{r: a.view}).get(op.Span.Start, a.At, false)
	if err == nil && kv.ModRevision != a.At {
		err = a.Leases.NotFound(op.Lease)
	}
	return err
}

func errNoKeyToKeep() error {
	return fault.New(fault.NotFound, "a put cannot keep the current value or lease, because the key does not exist")
}

// CheckAt validates the read timestamp `at`. It returns fault.Compacted if the timestamp is below
// gcThreshold, and fault.FutureRevision if it is above `newest`. A timestamp of 0 requests the
// newest version and is always accepted.
func CheckAt(at, gcThreshold, newest base.Timestamp) error {
	switch {
	case at == 0:
		return nil
	case at < gcThreshold:
		return fault.New(fault.Compacted, "revision %d has been compacted; the oldest readable revision is %d",
			uint64(at), uint64(gcThreshold)).
			WithRemedy("read at revision %d or later", uint64(gcThreshold))
	case at > newest:
		return fault.New(fault.FutureRevision, "revision %d has not been issued yet; the newest is %d",
			uint64(at), uint64(newest)).
			WithRemedy("read without a revision, or use one that a read or write returned")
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

// holds reports whether the compare is true for the keys in its span. The argument `visit` is an
// iterator. It must yield the visible version of each key in the span, and stop when its callback
// returns false.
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

// matches reports whether one version of a key satisfies the compare.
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

// run executes the operations of the transaction branches that a.decide has chosen.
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
	// A key that carries the lease is already in the lease's list.
	if op.Lease != 0 && a.Leases != nil && a.read.redo == 0 && (!found || prev.Lease != op.Lease) {
		if err := a.Leases.Attach(op.Span.Start, op.Lease); err != nil {
			return err
		}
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

// previous returns the version that a put to the given key is about to replace. See reader.get for
// the meaning of the results.
func (a *applier) previous(key []byte, value bool) (kv KeyValue, size int, err error) {
	if n := &a.newest; !value && !a.wrote && n.key != nil && bytes.Equal(n.key, key) {
		return n.kv, n.size, nil
	}
	return a.read.get(key, a.At, value)
}

// write stores an MVCC version. The arguments `live` and `old` are the amounts by which the write
// changes LiveBytes and OldBytes. If the applier is only recomputing the result of an earlier
// attempt, write stores nothing, because the version already exists.
func (a *applier) write(key, value []byte, live, old int) error {
	a.wrote = true
	if a.read.redo != 0 {
		return nil
	}
	if a.Live != nil {
		*a.Live += int64(live)
	}
	if a.Written != nil {
		a.Written.Written(key)
	}
	return a.set(key, value, old)
}

func (a *applier) set(key, value []byte, old int) error {
	if a.Old != nil {
		*a.Old += int64(old)
	}
	return a.view.Set(key, value)
}

// delete writes a tombstone for each existing key in the operation's span. It collects the keys
// first, so that no iterator is open while it writes.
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
