package mvcc

import (
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// MaxDepth limits how deeply transactions can be nested. MaxOps limits the total number of
// comparisons and operations in a transaction, including nested ones. Gateways may enforce lower
// limits.
const (
	MaxDepth = 16
	MaxOps   = 8192
)

// Validate rejects a transaction that can never be applied. The error is of kind Invalid or
// TooLarge. Validate checks for:
//   - Malformed operations.
//   - A nesting depth above MaxDepth, or a size above MaxOps.
//   - A key that is put twice, or both put and deleted, in either order.
//
// The last check is etcd's duplicate key rule. Deletes may overlap each other. The branches Then
// and Else may write the same key, because only one of them runs.
func Validate(txn *Txn) error {
	n := 0
	if err := txn.validate(1, &n); err != nil {
		return err
	}
	_, err := txn.writes()
	return err
}

func (t *Txn) validate(depth int, n *int) error {
	if depth > MaxDepth {
		return errTooDeep()
	}
	if *n += len(t.Compares) + len(t.Then) + len(t.Else); *n > MaxOps {
		return fault.New(fault.TooLarge, "a transaction must not have more than %d compares and operations in total",
			MaxOps)
	}
	for i := range t.Compares {
		if c := &t.Compares[i]; c.Target > TargetLease || c.Relation > NotEqual {
			return fault.New(fault.Invalid, "a compare has an unknown target (%d) or relation (%d)",
				c.Target, c.Relation)
		}
	}
	for _, ops := range [][]Op{t.Then, t.Else} {
		for i := range ops {
			op := &ops[i]
			if err := op.wellFormed(); err != nil {
				return err
			}
			if op.Kind == OpTxn {
				if err := op.Txn.validate(depth+1, n); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func errTooDeep() error {
	return fault.New(fault.Invalid, "transactions must not be nested more than %d deep", MaxDepth)
}

// wellFormed validates a single operation, but not the operations nested in it.
func (op *Op) wellFormed() error {
	switch op.Kind {
	case OpRange:
		if op.Range.Sort > SortValue || op.Range.Order > SortDescend {
			return fault.New(fault.Invalid, "a range read has an unknown sort target (%d) or sort order (%d)",
				op.Range.Sort, op.Range.Order)
		}
	case OpPut:
		switch {
		case !op.Span.IsPoint():
			return fault.New(fault.Invalid, "a put must specify a single key, not a span")
		case op.IgnoreValue && len(op.Value) > 0:
			return fault.New(fault.Invalid, "a put that keeps the current value must not also specify a value")
		case op.IgnoreLease && op.Lease != 0:
			return fault.New(fault.Invalid, "a put that keeps the current lease must not also specify a lease")
		}
	case OpDelete:
	case OpTxn:
		if op.Txn == nil {
			return fault.New(fault.Invalid, "an operation of kind transaction must contain a nested transaction")
		}
	default:
		return fault.New(fault.Invalid, "an operation has the unknown kind %d", op.Kind)
	}
	return nil
}

// writeSet holds the keys that a list of operations might put, and the spans that it might delete.
type writeSet struct {
	puts map[string]struct{}
	dels []base.Span
}

// writes returns the keys that either branch of the transaction writes. It fails if one branch
// writes a key twice.
func (t *Txn) writes() (writeSet, error) {
	all, err := branchWrites(t.Then)
	if err != nil {
		return writeSet{}, err
	}
	other, err := branchWrites(t.Else)
	if err != nil {
		return writeSet{}, err
	}
	all.add(other)
	return all, nil
}

// branchWrites returns the keys that one branch of a transaction writes. It fails if two of the
// branch's operations write the same key.
func branchWrites(ops []Op) (writeSet, error) {
	var all writeSet
	for i := range ops {
		op := &ops[i]
		var one writeSet
		switch op.Kind {
		case OpPut:
			one.puts = map[string]struct{}{string(op.Span.Start): {}}
		case OpDelete:
			one.dels = []base.Span{op.Span}
		case OpTxn:
			var err error
			if one, err = op.Txn.writes(); err != nil {
				return writeSet{}, err
			}
		}
		if all.collides(one) {
			return writeSet{}, fault.New(fault.Invalid, "duplicate key given in txn request").
				WithRemedy("write each key once in a transaction")
		}
		all.add(one)
	}
	return all, nil
}

func (w *writeSet) collides(o writeSet) bool {
	for k := range o.puts {
		if _, dup := w.puts[k]; dup || covered([]byte(k), w.dels) {
			return true
		}
	}
	if len(o.dels) > 0 {
		for k := range w.puts {
			if covered([]byte(k), o.dels) {
				return true
			}
		}
	}
	return false
}

func covered(key []byte, spans []base.Span) bool {
	return slices.ContainsFunc(spans, func(s base.Span) bool { return s.ContainsKey(key) })
}

func (w *writeSet) add(o writeSet) {
	if w.puts == nil {
		w.puts = o.puts
	} else {
		maps.Copy(w.puts, o.puts)
	}
	w.dels = append(w.dels, o.dels...)
}
