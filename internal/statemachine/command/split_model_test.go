package command

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/property"
)

// ranges own one space of keys together, in one store.
type ranges struct {
	view   storage.View
	states []*State
	last   base.RangeID
}

func newRanges(whole State) *ranges {
	return &ranges{view: newView(), states: []*State{&whole}, last: whole.Descriptor.Range}
}

func (r *ranges) owner(key []byte) *State {
	for _, st := range r.states {
		if st.Descriptor.Span.ContainsKey(key) {
			return st
		}
	}
	panic(fmt.Sprintf("nobody owns %q", key))
}

// apply applies a command to the range that owns a key.
func (r *ranges) apply(t *rapid.T, key []byte, h Header, body any) Result {
	st := r.owner(key)
	h.SpanEpoch = st.Descriptor.SpanEpoch
	res, err := Apply(r.view, st, mustEncode(t, h, body), Local{Respond: true})
	if err != nil {
		t.Fatal(err)
	}
	if res.Split != nil {
		right, err := st.Inherit(r.view, res.Split)
		if err != nil {
			t.Fatal(err)
		}
		r.states = append(r.states, right)
	}
	return res
}

// Ranges that split at random return the same results, and end with the same data, as a range that
// never splits.
func TestSplitsChangeNoResult(t *testing.T) {
	const parts = 6
	partition := func(t *rapid.T) base.PartitionID {
		return base.PartitionID{Topic: 7, Partition: base.Partition(rapid.IntRange(0, parts-1).Draw(t, "partition"))}
	}
	whole := map[string]State{
		"keys": {Descriptor: base.RangeDescriptor{
			Range: 5, SpanEpoch: 1, Keyspace: base.DefaultKeyspace, Span: keys.KeyspaceSpan(base.DefaultKeyspace),
		}},
		"events": {Descriptor: base.RangeDescriptor{
			Range: 5, SpanEpoch: 1, Topic: 7, Span: keys.PartitionSpan(7, 0, parts),
		}},
	}
	splits := 0
	property.Check(t, func(t *rapid.T) {
		kind := rapid.SampledFrom([]string{"keys", "events"}).Draw(t, "kind")
		model, split := newRanges(whole[kind]), newRanges(whole[kind])
		now := base.TimestampAt(1000)
		var given []timeline.SettleBatch
		both := func(key []byte, h Header, body func() any) Result {
			want, got := model.apply(t, key, h, body()), split.apply(t, key, h, body())
			want.Rejection, got.Rejection = nil, nil // its text names the range
			if !reflect.DeepEqual(got, want) {
				t.Fatalf("%v at %q: %+v, unsplit %+v", h.Kind, key, got, want)
			}
			return got
		}
		if kind == "events" {
			for p := range base.Partition(parts) {
				id := base.PartitionID{Topic: 7, Partition: p}
				both(keys.Partition(id), Header{Kind: KindCreateGroup, Timestamp: now}, func() any {
					return &timeline.CreateGroup{
						Group: 1, Start: timeline.Start{Rule: timeline.StartEarliest},
						Partitions: []base.PartitionID{id},
					}
				})
				now++
			}
		}
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			now += base.Timestamp(rapid.Uint64Range(1, 1<<20).Draw(t, "passes"))
			switch op := rapid.IntRange(0, 5).Draw(t, "op"); {
			case op == 0:
				key := userKey(string(drawBytes(t, "at")))
				if kind == "events" {
					key = keys.Partition(partition(t))
				}
				split.last++
				if res := split.apply(t, key, Header{Kind: KindSplit},
					&Split{Key: key, Right: split.last}); res.Rejection == nil {
					splits++
				}
			case kind == "keys":
				key := userKey(string(drawBytes(t, "key")))
				txn := mvcc.Op{
					Kind: mvcc.OpKind(rapid.IntRange(int(mvcc.OpRange), int(mvcc.OpDelete)).Draw(t, "kind")),
					Span: base.PointSpan(key),
				}
				txn.Value, txn.PrevKV = nil, true
				both(key, Header{Kind: KindTxn, Timestamp: now}, func() any { return &mvcc.Txn{Then: []mvcc.Op{txn}} })
			case op < 4:
				id := partition(t)
				event := timeline.NewEvent{
					MessageID: fmt.Sprint(rapid.IntRange(0, 9).Draw(t, "id")),
					DelayMS:   rapid.Int64Range(0, 9).Draw(t, "delay"),
				}
				res := both(keys.Partition(id), Header{Kind: KindPublish, Timestamp: now}, func() any {
					return &timeline.Publish{
						Batches: []timeline.Batch{{Partition: id, Events: []timeline.NewEvent{event}}},
					}
				})
				for _, p := range res.Published {
					given = append(given, timeline.SettleBatch{
						Partition: id, Group: 1, Acks: []base.Position{p.Position},
					})
				}
			case len(given) > 0:
				ack := given[rapid.IntRange(0, len(given)-1).Draw(t, "event")]
				both(keys.Partition(ack.Partition), Header{Kind: KindSettle, Time: now}, func() any {
					return &timeline.Settle{
						Batches: []timeline.SettleBatch{
							{Partition: ack.Partition, Group: 1, Acks: slices.Clone(ack.Acks)},
						},
					}
				})
			}
		}
		if !reflect.DeepEqual(dump(t, model.view), dump(t, split.view)) {
			t.Fatal("the data differs")
		}
		slices.SortFunc(split.states, func(a, b *State) int {
			return bytes.Compare(a.Descriptor.Span.Start, b.Descriptor.Span.Start)
		})
		end := whole[kind].Descriptor.Span.Start
		for _, st := range split.states {
			if !bytes.Equal(st.Descriptor.Span.Start, end) {
				t.Fatalf("range %d begins at %q, not %q", st.Descriptor.Range, st.Descriptor.Span.Start, end)
			}
			end = st.Descriptor.Span.End
		}
	})
	if splits < 50 {
		t.Errorf("only %d splits", splits)
	}
}
