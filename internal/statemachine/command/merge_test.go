package command

import (
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// neighbours are the replicas of two adjacent ranges on one node.
type neighbours struct {
	t           *testing.T
	view        storage.View
	left, right *State
}

func newNeighbours(t *testing.T) *neighbours {
	n := &neighbours{t, newView(), newState(), newState()}
	d := &n.right.Descriptor
	d.Range, d.SpanEpoch, d.Span = 6, 8, keys.UserSpan(base.DefaultKeyspace, []byte("m"), nil)
	for _, st := range []*State{n.left, n.right} {
		st.Descriptor.Keyspace, st.Descriptor.Protocol = base.DefaultKeyspace, base.ProtocolRaft
		st.FeatureLevel, st.LiveEpoch, st.OldEpoch = MergeLevel, st.Descriptor.SpanEpoch, st.Descriptor.SpanEpoch
	}
	return n
}

// apply applies a command, stores the range's state, and checks the kind of the rejection.
func (n *neighbours) apply(st *State, h Header, body any, want fault.Kind) {
	n.t.Helper()
	if h.Kind.NeedsTimestamp() {
		h.Timestamp = 500
	}
	res, err := Apply(n.view, st, mustEncode(n.t, h, body), Local{Respond: true})
	if err == nil {
		err = n.view.Set(keys.RangeState(st.Descriptor.Range), EncodeState(nil, st))
	}
	if err != nil || fault.KindOf(res.Outcome(nil)) != want {
		n.t.Fatalf("%v: rejection %v, error %v; want a rejection of kind %v", h.Kind, res.Rejection, err, want)
	}
}

func (n *neighbours) freeze(want fault.Kind) {
	n.t.Helper()
	n.apply(n.right, Header{Kind: KindFreeze, SpanEpoch: 8}, &Freeze{LeftEpoch: 3}, want)
}

func (n *neighbours) merge(want fault.Kind) {
	n.t.Helper()
	n.apply(n.left, Header{Kind: KindMerge, SpanEpoch: 3}, &Merge{Right: 6}, want)
}

func (n *neighbours) abort(st *State, epoch uint64, want fault.Kind) {
	n.t.Helper()
	n.apply(st, Header{Kind: KindAbortMerge}, &AbortMerge{SpanEpoch: epoch}, want)
}

func TestMergeCombinesStates(t *testing.T) {
	n := newNeighbours(t)
	l, r := n.left, n.right
	l.Live, l.Old, l.Locks, l.GCThreshold, l.Gaps = 10, 20, 1, 40, &Gaps{{10, 20}, {50, 60}}
	r.Live, r.Old, r.Locks, r.GCThreshold, r.Gaps = 1, 2, 2, 70, &Gaps{{15, 30}}
	r.Clock = 900
	n.freeze(0)
	n.apply(r, Header{Kind: KindTxn, SpanEpoch: 8}, putTxn("x", "1"), fault.WrongRange)
	n.merge(0)

	want := &State{
		Descriptor: l.Descriptor, LastTimestamp: 500, Clock: 900, GCThreshold: 70, FeatureLevel: MergeLevel,
		Live: 11, LiveEpoch: 9, Old: 22, OldEpoch: 9, Locks: 3, Gaps: &Gaps{{10, 30}, {50, 60}}, MergedAt: 3,
	}
	want.Descriptor.Span, want.Descriptor.SpanEpoch = keys.KeyspaceSpan(base.DefaultKeyspace), 9
	if normal(l.Descriptor) != normal(want.Descriptor) || !reflect.DeepEqual(EncodeState(nil, l), EncodeState(nil, want)) {
		t.Errorf("got  %+v\nwant %+v", l, want)
	}
	record, _, _ := n.view.Get(keys.RangeState(6))
	if st, err := DecodeState(record); err != nil || !st.IsRemnant() {
		t.Errorf("the right range left %+v, %v", st, err)
	}
	n.abort(l, 3, fault.AlreadyExists)
	n.merge(fault.WrongRange)
}

// Commands that the network has delayed until after the abort must have no effect.
func TestAbortMergeRejectsLateCommands(t *testing.T) {
	for _, frozen := range []bool{true, false} {
		n := newNeighbours(t)
		if frozen {
			n.freeze(0)
		}
		for range 2 { // placement retries an abort whose response is lost
			n.abort(n.left, 3, 0)
			n.abort(n.right, 8, 0)
		}
		n.freeze(fault.WrongRange)
		n.merge(fault.WrongRange)
		n.apply(n.right, Header{Kind: KindTxn, SpanEpoch: 9}, putTxn("x", "1"), 0)
		if _, counted := n.left.LiveBytes(); !counted {
			t.Error("the abort has invalidated the count of live bytes")
		}
	}
}

// A replica that skipped the merge would diverge from the others, so its node must stop.
func TestMergeWithoutFrozenNeighbourIsCorruption(t *testing.T) {
	n := newNeighbours(t)
	env := mustEncode(t, Header{Kind: KindMerge, SpanEpoch: 3, Timestamp: 500}, &Merge{Right: 6})
	if _, err := Apply(n.view, n.left, env, Local{}); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("got %v", err)
	}
}
