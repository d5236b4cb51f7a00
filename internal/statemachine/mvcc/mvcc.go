// Package mvcc implements multi-version concurrency control (MVCC) for the keys of a range. It
// provides versioned keys, snapshot reads at a timestamp, transaction locks, and compare/then/else
// transactions. All keys in its API are logical keys, as defined in package keys.
//
// The package is deterministic. It accesses data only through the storage batch that the caller
// passes in, and it takes the current time from the command.
//
// Given a threshold timestamp, the package also finds the versions that garbage collection can
// delete. A replica is free to delete them at any time. Doing so changes neither reads at or above
// the threshold, nor the result of any future command.
package mvcc

import "github.com/almanacdb/almanac/internal/core/base"

// KeyValue is one version of a key.
type KeyValue struct {
	Key            []byte // logical key
	Value          []byte
	CreateRevision base.Timestamp // commit timestamp of the key's creation
	ModRevision    base.Timestamp // commit timestamp of this version
	Version        int64          // 1 at creation, incremented by each write
	Lease          int64          // 0 means none
}

// size returns the combined length of the key and the value, in bytes.
func (kv *KeyValue) size() int { return len(kv.Key) + len(kv.Value) }

// DecodeValues decodes the value of each key, in order.
func DecodeValues[T any](kvs []KeyValue, decode func(value []byte) (T, error)) ([]T, error) {
	list := make([]T, 0, len(kvs))
	for _, kv := range kvs {
		t, err := decode(kv.Value)
		if err != nil {
			return nil, err
		}
		list = append(list, t)
	}
	return list, nil
}

// Target is the property of a key that a Compare tests. The values are stored on disk and must
// never be renumbered.
type Target uint8

// These are the properties that a Compare can test, as in the etcd API.
const (
	TargetVersion Target = iota
	TargetCreate
	TargetMod
	TargetValue
	TargetLease
)

// Relation is the comparison operator of a Compare. The values are stored on disk and must never be
// renumbered.
type Relation uint8

// These are the comparison operators, as in the etcd API.
const (
	Equal Relation = iota
	Greater
	Less
	NotEqual
)

// Compare is a condition on the keys in Span. It is true if Relation holds between the Target of
// each key and the operand (Number or Value).
//
// As in etcd, a span without keys counts as one key whose version, revisions and lease are 0. If
// Target is TargetValue, the condition is always false for such a span.
type Compare struct {
	Span     base.Span
	Target   Target
	Relation Relation
	Number   int64  // the number to compare with, unless Target is TargetValue
	Value    []byte // the value to compare with, if Target is TargetValue
}

// OpKind is the kind of an Op. The values are stored on disk and must never be renumbered.
type OpKind uint8

// These are the kinds of operation.
const (
	OpRange OpKind = iota + 1
	OpPut
	OpDelete // deletes every key in the span
	OpTxn
)

// Op is one operation of a transaction.
type Op struct {
	Kind        OpKind
	Span        base.Span    // used by all kinds except OpTxn; for OpPut, it holds a single key
	Range       RangeOptions // used by OpRange
	Value       []byte       // used by OpPut
	Lease       int64        // used by OpPut
	LeaseUser   string       // for OpPut with a lease: if not empty, the lease must be usable by this user
	IgnoreValue bool         // for OpPut: keep the current value; the key must exist
	IgnoreLease bool         // for OpPut: keep the current lease; the key must exist
	PrevKV      bool         // for OpPut and OpDelete: also return the previous versions of the keys
	Txn         *Txn         // used by OpTxn
}

// Txn is an etcd-style transaction: it executes Then if all Compares hold, and Else otherwise.
type Txn struct {
	Compares   []Compare
	Then, Else []Op
}

// OneOp returns a transaction of one unconditional operation. It needs a single allocation.
func OneOp(op Op) *Txn {
	one := &struct {
		txn Txn
		ops [1]Op
	}{ops: [1]Op{op}}
	one.txn.Then = one.ops[:]
	return &one.txn
}

// Any reports whether match returns true for any operation in either branch, including those of
// nested transactions.
func (t *Txn) Any(match func(*Op) bool) bool {
	for _, branch := range [...][]Op{t.Then, t.Else} {
		for i := range branch {
			if op := &branch[i]; match(op) || op.Kind == OpTxn && op.Txn != nil && op.Txn.Any(match) {
				return true
			}
		}
	}
	return false
}

// UsesLeases reports whether a put in either branch attaches its key to a key lease.
func (t *Txn) UsesLeases() bool { return t.Any(func(op *Op) bool { return op.Lease != 0 }) }

// SetLeaseUser sets Op.LeaseUser in all puts with a key lease.
func (t *Txn) SetLeaseUser(user string) {
	t.Any(func(op *Op) bool {
		if op.Lease != 0 {
			op.LeaseUser = user
		}
		return false
	})
}

// SortTarget is the property that a range read sorts by. The values are stored on disk and must
// never be renumbered.
type SortTarget uint8

// These are the properties by which a read can sort, as in the etcd API.
const (
	SortKey SortTarget = iota
	SortVersion
	SortCreate
	SortMod
	SortValue
)

// SortOrder is the direction of a sort. The values are stored on disk and must never be renumbered.
type SortOrder uint8

// These are the sort orders, as in the etcd API. SortNone leaves the results in key order.
const (
	SortNone SortOrder = iota
	SortAscend
	SortDescend
)

// RangeOptions are the options of a range read.
type RangeOptions struct {
	// At is the read timestamp. If it is 0, a read inside a replicated command uses the command's
	// timestamp, and any other read returns the newest versions.
	At        base.Timestamp
	Limit     int64 // maximum number of keys; 0 means no limit
	CountOnly bool
	KeysOnly  bool
	Sort      SortTarget
	Order     SortOrder
	// Bytes, if not 0, is the approximate maximum size of the result. It lets the caller scan a
	// span in chunks. RangeResult.Count then counts only the keys up to the end of the chunk.
	// RangeResult.More reports whether more keys follow.
	Bytes   int64
	Reverse bool // scan from the last key to the first
	// NoCount makes a read in key order stop at its limit. With CountOnly, the read gives up if a
	// range has more keys than the limit, including deleted keys that are not garbage-collected.
	// RangeResult.Count is valid only if RangeResult.More is false. Commands in the replicated log
	// never set this field.
	NoCount bool
	// History makes the read return the versions of a single key. Commands in the replicated log
	// never set this field.
	History bool
	// Writer, if set, turns the read into a search for a key that the request with this ID wrote.
	// The result holds that key and the revision of the write, or is empty if the span has no such
	// key. Commands in the replicated log never set this field.
	Writer base.RequestID
	// Changed turns the read into a search for the first key that was written or deleted between
	// the timestamps MinMod and At. The result holds that key and the timestamp of the change, or
	// is empty if no key in the span changed. Commands in the replicated log never set this field.
	Changed bool
	// These fields filter keys by revision; 0 means no bound. As in etcd, the filters apply before
	// Limit and do not change Count.
	MinMod, MaxMod, MinCreate, MaxCreate base.Timestamp
}

// RangeResult is the result of a range read.
type RangeResult struct {
	KVs   []KeyValue
	Count int64 // number of keys in the span at the read timestamp, regardless of the limit
	More  bool
}

// OpResult is the result of one Op, and has the same Kind.
type OpResult struct {
	Kind    OpKind
	Range   RangeResult // set for OpRange
	Prev    []KeyValue  // set for OpPut (at most one element) and OpDelete, if the Op had PrevKV set
	Deleted int64       // set for OpDelete: the number of deleted keys
	Txn     *TxnResult  // set for OpTxn
}

// TxnResult is the result of a Txn.
type TxnResult struct {
	Succeeded bool // all compares were true, so the Then branch ran
	Ops       []OpResult
}
