// Package mvcc implements multi-version concurrency control (MVCC) for the keys of a range. It
// provides versioned keys, snapshot reads at a timestamp, transaction locks, and compare/then/else
// transactions. The package is deterministic: it accesses data only through the storage view (a
// batch) that the caller passes in, and takes the time from the command. All keys in its API are
// logical keys, as defined in package keys.
//
// The package also finds the versions that garbage collection can delete, given a threshold
// timestamp. A replica may delete those versions at any time. The deletion affects neither reads at
// or above the threshold, nor the result of any future command.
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

// size returns the bytes of key and value.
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

// Targets, as in the etcd API.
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

// Relations, as in the etcd API.
const (
	Equal Relation = iota
	Greater
	Less
	NotEqual
)

// Compare is a condition that holds if every key in Span satisfies the relation with the operand.
// As in etcd, a span without keys is treated as one key whose version, revisions and lease are 0. A
// compare of the value always fails for a span without keys.
type Compare struct {
	Span     base.Span
	Target   Target
	Relation Relation
	Number   int64  // operand, unless Target is TargetValue
	Value    []byte // operand of TargetValue
}

// OpKind is the kind of an Op. The values are stored on disk and must never be renumbered.
type OpKind uint8

// Operations.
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
	IgnoreValue bool         // OpPut: keep the current value; the key must exist
	IgnoreLease bool         // OpPut: keep the current lease; the key must exist
	PrevKV      bool         // OpPut, OpDelete: return the previous versions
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

// SortTarget is the property that a range read sorts by. The values are stored on disk and must
// never be renumbered.
type SortTarget uint8

// Sort targets, as in the etcd API.
const (
	SortKey SortTarget = iota
	SortVersion
	SortCreate
	SortMod
	SortValue
)

// SortOrder is the direction of a sort. The values are stored on disk and must never be renumbered.
type SortOrder uint8

// Sort orders, as in the etcd API. SortNone is key order.
const (
	SortNone SortOrder = iota
	SortAscend
	SortDescend
)

// RangeOptions are the options of a range read.
type RangeOptions struct {
	// At is the read timestamp. If it is 0, a read that is part of a replicated command uses the
	// command's timestamp. Any other read then returns the newest versions.
	At        base.Timestamp
	Limit     int64 // maximum number of keys; 0 means no limit
	CountOnly bool
	KeysOnly  bool
	Sort      SortTarget
	Order     SortOrder
	// Bytes, if not 0, limits the result to about that size in bytes, so that a span can be scanned
	// in chunks. RangeResult.Count then counts only the keys up to the end of the chunk, and
	// RangeResult.More reports whether keys remain.
	Bytes   int64
	Reverse bool // scan from the last key to the first
	// History makes the read return the versions of a single key. It is never set in a command that
	// goes through the replicated log.
	History bool
	// Writer, if set, makes the read search the span for a key that was written with this request
	// ID. The result holds that key and the revision of the write, or is empty if there is no such
	// key. Writer is never set in a command that goes through the replicated log.
	Writer base.RequestID
	// Changed makes the read search for the first key in the span that was written or deleted
	// between MinMod and At. The result holds that key and the timestamp of the change, or is empty
	// if there is no such key. Changed is never set in a command that goes through the replicated
	// log.
	Changed bool
	// Revision filters; 0 means no bound. They apply before Limit and do not change
	// Count, as in etcd.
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
	Succeeded bool // the compares held, so Then was executed
	Ops       []OpResult
}
