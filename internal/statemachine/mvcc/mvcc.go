// Package mvcc is the keys half of the state machine: multi-version keys, reads at a
// timestamp, and transactions of compare → then / else evaluated when applied. It is
// pure: it reads and writes through the view it is given, and time comes with the
// command. All keys here are logical keys.
//
// It also finds the versions that nobody can read any more. A replica may delete them at any
// time: no read at or above the limit, and no command that is still to come, gives another answer.
package mvcc

import "github.com/almanacdb/almanac/internal/core/base"

// KeyValue is one version of a key.
type KeyValue struct {
	Key            []byte // logical key
	Value          []byte
	CreateRevision base.Timestamp // commit timestamp of the key's creation
	ModRevision    base.Timestamp // commit timestamp of this version
	Version        int64          // 1 at creation, one more with each write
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

// Target is the property of a key that a Compare looks at. On disk; never renumber.
type Target uint8

// Targets, as in the etcd API.
const (
	TargetVersion Target = iota
	TargetCreate
	TargetMod
	TargetValue
	TargetLease
)

// Relation is how a Compare compares. On disk; never renumber.
type Relation uint8

// Relations, as in the etcd API.
const (
	Equal Relation = iota
	Greater
	Less
	NotEqual
)

// Compare holds when every key in Span relates to the operand. A span without keys, be
// it a point or wider, compares as one key with version, revisions and lease 0, and
// fails a value compare, as in etcd.
type Compare struct {
	Span     base.Span
	Target   Target
	Relation Relation
	Number   int64  // operand, unless Target is TargetValue
	Value    []byte // operand of TargetValue
}

// OpKind is the kind of an Op. On disk; never renumber.
type OpKind uint8

// Operations.
const (
	OpRange OpKind = iota + 1
	OpPut
	OpDelete // every key in the span
	OpTxn
)

// Op is one operation of a transaction.
type Op struct {
	Kind        OpKind
	Span        base.Span    // all but OpTxn; a point for OpPut
	Range       RangeOptions // OpRange
	Value       []byte       // OpPut
	Lease       int64        // OpPut
	IgnoreValue bool         // OpPut: keep the current value; the key must exist
	IgnoreLease bool         // OpPut: keep the current lease; the key must exist
	PrevKV      bool         // OpPut, OpDelete: return the versions before
	Txn         *Txn         // OpTxn
}

// Txn is compare → then / else on one range.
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

// Any says whether match returns true for an operation of either branch, or of a transaction
// nested in it.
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

// SortTarget is the property that a range read sorts by. On disk; never renumber.
type SortTarget uint8

// Sort targets, as in the etcd API.
const (
	SortKey SortTarget = iota
	SortVersion
	SortCreate
	SortMod
	SortValue
)

// SortOrder is the direction of a sort. On disk; never renumber.
type SortOrder uint8

// Sort orders, as in the etcd API. SortNone is key order.
const (
	SortNone SortOrder = iota
	SortAscend
	SortDescend
)

// RangeOptions refine a range read.
type RangeOptions struct {
	At        base.Timestamp // 0: the newest version (in a command: as of this command)
	Limit     int64          // 0: all
	CountOnly bool
	KeysOnly  bool
	Sort      SortTarget
	Order     SortOrder
	// Of a scan, which reads a span piece by piece: the answer ends once it has about so many
	// bytes. Count is the number of keys up to there then, and More says that some are left. 0: no
	// scan.
	Bytes   int64
	Reverse bool // a scan begins with the last key
	// The span is one key, and the answer has its versions. Commands never have this option.
	History bool
	// Writer asks only for a key in the span that this request wrote. The answer has that key and
	// the revision at which it did, or nothing. Commands never have this option.
	Writer base.RequestID
	// Changed asks only for the first key in the span that has a version between MinMod and At,
	// tombstones included. The result has that key and the timestamp of the version, or nothing.
	// Commands never have this option.
	Changed bool
	// Revision filters; 0 means no bound. They apply before Limit and do not change
	// Count, as in etcd.
	MinMod, MaxMod, MinCreate, MaxCreate base.Timestamp
}

// RangeResult answers a range read.
type RangeResult struct {
	KVs   []KeyValue
	Count int64 // keys in the span at that timestamp, whatever the limit
	More  bool
}

// OpResult answers one Op, by the same Kind.
type OpResult struct {
	Kind    OpKind
	Range   RangeResult // OpRange
	Prev    []KeyValue  // OpPut (none or one), OpDelete, if PrevKV was asked
	Deleted int64       // OpDelete
	Txn     *TxnResult  // OpTxn
}

// TxnResult answers a Txn.
type TxnResult struct {
	Succeeded bool // the compares held, so Then was done
	Ops       []OpResult
}
