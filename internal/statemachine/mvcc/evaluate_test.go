package mvcc

import (
	"cmp"
	"fmt"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/property"
)

// withoutLeases removes the leases of all puts: nothing creates leases yet.
func withoutLeases(t *Txn) {
	t.Any(func(op *Op) bool { op.Lease = 0; return false })
}

// outside evaluates a transaction as a gateway does, and commits it at a timestamp. Everything in
// the view is below that.
func outside(v *strictView, txn *Txn, at base.Timestamp) (*TxnResult, error) {
	reads := func(now base.Timestamp) Reads {
		return func(ops []Op) ([]RangeResult, error) {
			list := make([]RangeResult, len(ops))
			for i := range ops {
				o := ops[i].Range
				o.At = cmp.Or(o.At, now)
				var err error
				if list[i], err = Range(v, ops[i].Span, o, nil); err != nil {
					return nil, err
				}
			}
			return list, nil
		}
	}
	e, err := Evaluate(txn, reads(at-1))
	if err != nil {
		return nil, err
	}
	u, err := e.Update(reads(at - 1))
	if err != nil {
		return nil, err
	}
	if len(u.Writes) > 0 {
		u.Snapshot = at - 1
		if _, err := ApplyUpdate(v, u, Commit{At: at}); err != nil {
			return nil, err
		}
	}
	return e.Result, e.Finish(at-1, reads(at))
}

// A transaction that a gateway evaluates has the same effects and result as in a single range.
func TestEvaluateMatchesSingleRangeTxn(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		one, several := newView(), newView()
		at := base.Timestamp(1)
		for range rapid.IntRange(1, 12).Draw(t, "txns") {
			txn := drawTxn(t, 1, at)
			at += base.Timestamp(rapid.IntRange(1, 2).Draw(t, "step"))
			if withoutLeases(txn); Validate(txn) != nil {
				continue
			}
			want, _, refused := Apply(one, txn, Commit{At: at, Respond: true})
			got, err := outside(several, txn, at)
			if fault.KindOf(err) != fault.KindOf(refused) {
				t.Fatalf("%v; in a single range: %v", err, refused)
			}
			if err == nil && show(got) != show(want) {
				t.Fatalf("at %d got\n%s; want\n%s", at, show(got), show(want))
			}
		}
		all := RangeOptions{At: at}
		got, err := Range(several, span("", ""), all, nil)
		want, _ := Range(one, span("", ""), all, nil)
		if err != nil || show(got) != show(want) {
			t.Fatalf("%v, in the end there is\n%s; want\n%s", err, show(got), show(want))
		}
	})
}

func TestEvaluationRejectsTooManyWrites(t *testing.T) {
	read := func(ops []Op) ([]RangeResult, error) { return make([]RangeResult, len(ops)), nil }
	txn := &Txn{}
	for i := range MaxOps + 1 {
		txn.Then = append(txn.Then, Op{Kind: OpPut, Span: base.PointSpan(fmt.Append(nil, "k", i))})
	}
	e, err := Evaluate(txn, read)
	if err != nil {
		t.Fatal(err)
	}
	if _, err = e.Update(read); fault.KindOf(err) != fault.TooLarge || fault.As(err).Remedy == "" {
		t.Errorf("refused as %v", err)
	}
}
