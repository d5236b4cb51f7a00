package command

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

var spanAttempt = base.Attempt{Expires: 1000}

func spanPrewrite(from, to string) *twophase.Prewrite {
	span := keys.UserSpan(base.DefaultKeyspace, []byte(from), []byte(to))
	return &twophase.Prewrite{
		Attempt: spanAttempt, Primary: []byte("elsewhere"),
		Writes: []mvcc.Write{{Key: span.Start, End: span.End, Delete: true}},
	}
}

func prewriteSpan(t *testing.T, st *State, from, to string) []byte {
	return mustEncode(t, Header{Kind: KindPrewrite, SpanEpoch: st.Descriptor.SpanEpoch, Timestamp: 400},
		spanPrewrite(from, to))
}

// A span lock survives a merge and a restart, and the merged range finishes the delete.
func TestMergeKeepsSpanLocks(t *testing.T) {
	n := newNeighbours(t)
	put := mustEncode(t, Header{Kind: KindTxn, SpanEpoch: 8, Timestamp: 300}, putTxn("p", "1"))
	for _, env := range [][]byte{put, prewriteSpan(t, n.right, "n", "q")} {
		if res, err := Apply(n.view, n.right, env, Local{}); res.Outcome(err) != nil {
			t.Fatal(res.Outcome(err))
		}
	}
	n.freeze(0)
	n.merge(0)
	st, err := DecodeState(EncodeState(nil, n.left))
	if err != nil {
		t.Fatal(err)
	}
	st.LastTimestamp = 400 // the helper gives every command the same timestamp
	n.apply(st, Header{Kind: KindTxn, SpanEpoch: 9}, putTxn("p", "2"), fault.Locked)
	first := spanPrewrite("n", "q").Anchor()
	n.apply(st, Header{Kind: KindResolve, SpanEpoch: 9}, &twophase.Resolve{Outcomes: []twophase.Outcome{
		{Attempt: spanAttempt, Anchor: first, Committed: 450, Spans: []base.Span{base.PointSpan(first)}},
	}}, 0)
	step, err := NextTombstones(n.view, st.SpanLocks)
	if step == nil || err != nil {
		t.Fatal("the range has no delete to continue:", err)
	}
	n.apply(st, Header{Kind: KindTombstones}, step, 0)
	if left, err := mvcc.Range(n.view, st.Descriptor.Span, mvcc.RangeOptions{}, nil); err != nil || left.Count != 0 ||
		st.HasLocks() || st.Live != 0 {
		t.Errorf("%+v, %v in the state %+v", left, err, st)
	}
}
