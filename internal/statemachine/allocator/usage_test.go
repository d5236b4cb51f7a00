package allocator

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestLiveBytesSurviveASplit(t *testing.T) {
	const keyspace = base.DefaultKeyspace
	for _, order := range [][2]base.RangeID{{2, 3}, {3, 2}} {
		v := NewView(0, 1)
		step := func(what string, r Replica, want uint64) {
			t.Helper()
			v.Report(1, false, []Replica{r}, nil)
			if live, known := v.Live(keyspace); live != want || !known {
				t.Errorf("%s: %d live bytes, known: %v; want %d", what, live, known, want)
			}
		}
		whole, middle := keys.KeyspaceSpan(keyspace), keys.User(keyspace, []byte("m"))
		if storeRange(t, v, 2, whole, 1); func() bool { _, known := v.Live(keyspace); return known }() {
			t.Error("the size is known before any report")
		}
		step("the parent", Replica{Range: 2, SpanEpoch: 1, Live: 100}, 100)
		step("the split is not in the catalogue yet", Replica{Range: 2, SpanEpoch: 2, Uncounted: true}, 100)
		spans := map[base.RangeID]base.Span{2: {Start: whole.Start, End: middle}, 3: {Start: middle, End: whole.End}}
		storeRange(t, v, order[0], spans[order[0]], 2)
		storeRange(t, v, order[1], spans[order[1]], 2)
		step("no half is counted", Replica{Range: 3, SpanEpoch: 2, Uncounted: true}, 100)
		step("one half is counted", Replica{Range: order[0], SpanEpoch: 2, Live: 40}, 100)
		step("that half outgrows the parent", Replica{Range: order[0], SpanEpoch: 2, Live: 120}, 120)
		step("both are counted", Replica{Range: order[1], SpanEpoch: 2, Live: 60}, 180)
		step("one half is emptied", Replica{Range: order[0], SpanEpoch: 2}, 60)
	}
}

// The report of a half can arrive before the catalogue has the records of the split.
func TestLiveBytesSurviveASplitWhoseHalfIsCountedEarly(t *testing.T) {
	const keyspace = base.DefaultKeyspace
	v := NewView(0, 1)
	whole, middle := keys.KeyspaceSpan(keyspace), keys.User(keyspace, []byte("m"))
	storeRange(t, v, 2, whole, 1)
	v.Report(1, false, []Replica{{Range: 2, SpanEpoch: 1, Live: 100}}, nil)
	v.Report(1, false, []Replica{{Range: 2, SpanEpoch: 2, Live: 40}}, nil)
	storeRange(t, v, 2, base.Span{Start: whole.Start, End: middle}, 2)
	storeRange(t, v, 3, base.Span{Start: middle, End: whole.End}, 2)
	if live, known := v.Live(keyspace); live != 100 || !known {
		t.Errorf("%d live bytes, known: %v; want 100", live, known)
	}
}

func TestLiveBytesIgnoreTheLastReportOfADeadReplica(t *testing.T) {
	for name, dead := range map[string]Replica{
		"sealed, with a later election": {Range: 2, SpanEpoch: 1, ConfigEpoch: 1, Term: 8, Applied: 20},
		"ahead of a recovered chain":    {Range: 2, SpanEpoch: 1, ConfigEpoch: 6, Term: 6, Applied: 90},
		"lagging":                       {Range: 2, SpanEpoch: 1, ConfigEpoch: 7, Term: 7, Applied: 29},
	} {
		v := NewView(0, 1)
		storeRange(t, v, 2, keys.KeyspaceSpan(base.DefaultKeyspace), 1)
		v.Report(2, false, []Replica{dead}, nil)
		v.Report(1, false, []Replica{{Range: 2, SpanEpoch: 1, ConfigEpoch: 7, Term: 7, Applied: 30, Live: 100}}, nil)
		if live, _ := v.Live(base.DefaultKeyspace); live != 100 {
			t.Errorf("beside a replica that is %s, the keyspace has %d live bytes, want 100", name, live)
		}
	}
}

// storeRange writes the record of a range of the default keyspace to the catalogue.
func storeRange(t *testing.T, v *View, id base.RangeID, span base.Span, epoch uint64) {
	t.Helper()
	d := catalogue.NewRange(id, span, base.DefaultKeyspace, 0, []base.NodeID{1})
	d.SpanEpoch = epoch
	if err := v.Catalogue.Put(catalogue.RangeKey(span), catalogue.RangeTable.Encode(&d)); err != nil {
		t.Fatal(err)
	}
}
