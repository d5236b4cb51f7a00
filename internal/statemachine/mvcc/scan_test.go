package mvcc

import (
	"fmt"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// A scan in chunks of any size, in either direction, returns the same keys as a single read.
func TestScan(t *testing.T) {
	v := newView()
	for i := range 200 {
		key := fmt.Sprintf("k%03d", i*7%50)
		if i%5 == 0 {
			key += string([]byte{0, byte(i)}) // is escaped in the store
		}
		op := put(key, fmt.Sprintf("%*d", i, i))
		if i%11 == 0 {
			op = Op{Kind: OpDelete, Span: point(key)}
		}
		mustApply(t, v, OneOp(op), base.Timestamp(i+1))
	}
	whole := span("k005", "k045")
	for _, at := range []base.Timestamp{0, 1, 40, 120, 200} {
		want, err := Range(v, whole, RangeOptions{At: at}, nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, reverse := range []bool{false, true} {
			for _, bytes := range []int64{1, 500, 1 << 20} {
				o := RangeOptions{At: at, Bytes: bytes, Reverse: reverse}
				if got := scan(t, v, whole, o); fmt.Sprint(got) != fmt.Sprint(want.KVs) {
					t.Errorf("%+v: %d keys, want %d", o, len(got), len(want.KVs))
				}
			}
			slices.Reverse(want.KVs)
		}
	}
}

func scan(t *testing.T, v *strictView, left base.Span, o RangeOptions) (all []KeyValue) {
	for {
		piece, err := Range(v, left, o, nil)
		if err != nil || o.Bytes == 1 && len(piece.KVs) > 1 || piece.Count != int64(len(piece.KVs)) {
			t.Fatal(piece, err)
		}
		all = append(all, piece.KVs...)
		if !piece.More {
			return all
		}
		if last := all[len(all)-1].Key; o.Reverse {
			left.End = last
		} else {
			left.Start = base.PointSpan(last).End
		}
	}
}
