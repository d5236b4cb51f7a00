package command

import (
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The leader learns from Apply alone which events fall due later and which ones an ack has settled.
func TestEffects(t *testing.T) {
	v, st := newView(), newState()
	p0, p1 := base.PartitionID{Topic: 4}, base.PartitionID{Topic: 4, Partition: 1}
	st.Descriptor.Span = keys.PartitionSpan(4, 0, 2)
	st.LastTimestamp, st.Clock = 0, 0
	var fx Effects
	apply := func(h Header, body any) Result {
		t.Helper()
		res, err := Apply(v, st, mustEncode(t, h, body), Local{Effects: &fx})
		if err != nil {
			t.Fatal(err)
		}
		return res
	}
	want := func(published []NewEvents, settled []GroupChange) {
		t.Helper()
		if len(fx.Published) != len(published) || len(fx.Groups) != len(settled) ||
			len(published) > 0 && !reflect.DeepEqual(fx.Published, published) ||
			len(settled) > 0 && !reflect.DeepEqual(fx.Groups, settled) {
			t.Errorf("effects %+v; want %+v, %+v", fx, published, settled)
		}
		fx.Reset()
	}
	apply(Header{Kind: KindCreateGroup, SpanEpoch: 3, Timestamp: 1}, &timeline.CreateGroup{
		Group: 9, Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: timeline.Policy{}.WithDefaults(),
		Partitions: []base.PartitionID{p0},
	})
	want(nil, []GroupChange{{Partition: p0, Group: 9}})

	publish := &timeline.Publish{Batches: []timeline.Batch{
		{Partition: p0, Events: []timeline.NewEvent{{DelayMS: 50}, {}, {DelayMS: 20}}},
		{Partition: p1, Events: []timeline.NewEvent{{OnlyIf: []byte("guard")}}},
	}}
	published := apply(Header{Kind: KindPublish, SpanEpoch: 3, Timestamp: base.TimestampAt(1000)}, publish).Published
	want([]NewEvents{{Partition: p0, Due: true, PendingMS: 1020}, {Partition: p1, Due: true, Guarded: true}}, nil)
	if res := apply(Header{Kind: KindPublish, SpanEpoch: 3, Timestamp: 1}, publish); res.Rejection == nil {
		t.Errorf("a late stamp was taken: %+v", res)
	}
	want(nil, nil)

	due, pending := published[1].Position, published[0].Position
	ack := &timeline.Settle{Batches: []timeline.SettleBatch{
		{Partition: p0, Group: 9, Acks: []base.Position{pending, due}},
		{Partition: p1, Group: 9, Acks: []base.Position{due}},
	}}
	settled := []GroupChange{{Partition: p0, Group: 9, Settled: []base.Position{due}}}
	counted := func(acked, failed, dead int) {
		t.Helper()
		if fx.Acked != acked || fx.Failed != failed || fx.Dead != dead {
			t.Errorf("%d acked, %d failed, %d dead; want %d, %d, %d", fx.Acked, fx.Failed, fx.Dead, acked, failed, dead)
		}
	}
	apply(Header{Kind: KindSettle, SpanEpoch: 3}, ack)
	counted(1, 0, 0)
	want(nil, settled)
	apply(Header{Kind: KindSettle, SpanEpoch: 3}, ack)
	counted(0, 0, 0)
	settled[0].Ignored = []Answer{{Position: due}}
	want(nil, settled)

	published = apply(Header{Kind: KindPublish, SpanEpoch: 3, Timestamp: base.TimestampAt(2000)}, publish).Published
	fx.Reset()
	fail := func(seq int, k timeline.FailureKind) timeline.Failure {
		return timeline.Failure{Position: published[seq].Position, Kind: k, Attempt: 1}
	}
	apply(Header{Kind: KindSettle, SpanEpoch: 3, Timed: true, Time: base.TimestampAt(3000)},
		&timeline.Settle{Batches: []timeline.SettleBatch{
			{Partition: p0, Group: 9, Failures: []timeline.Failure{
				fail(0, timeline.FailureNack), fail(1, timeline.FailureGiveUp), fail(2, timeline.FailureLost),
			}},
		}})
	counted(0, 1, 1)
}
