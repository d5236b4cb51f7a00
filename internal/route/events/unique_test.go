package events

import (
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A replica of the last release cannot decode the flag, so it must not reach the log too early.
func TestUniqueEventsWaitForTheirFeatureLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, tap, now := newGateway(t)
		g.store.Learn(store.Cluster{Level: command.UniqueLevel - 1})
		topic := catalogue.Topic{ID: 1, Name: "t", Partitions: 1, Known: catalogue.LimitsKnown}
		g.topics.put(topic, now.Mono())
		b := Batch{Topic: "t", Events: []timeline.NewEvent{{}, {MessageID: "a", UniqueWhileUnfinished: true}}}
		if g.BeginPublish(t.Context(), time.Second, b, nil) {
			t.Error("the fast path has accepted the event")
		}
		if _, err := g.Publish(t.Context(), b); fault.KindOf(err) != fault.Unimplemented {
			t.Errorf("the publish has the error %v", err)
		}
		topics := map[string]*catalogue.Topic{"t": &topic}
		_, err := g.items(t.Context(), base.RequestID{}, topics, []Op{{Topic: "t", Publish: b.Events}})
		if fault.KindOf(err) != fault.Unimplemented || len(tap.calls) > 0 {
			t.Errorf("the transaction has the error %v, and %d calls were sent", err, len(tap.calls))
		}
	})
}

// Without a deduplication window, two plain publishes would both count.
func TestTransactionPublishesAUniqueIDOnce(t *testing.T) {
	g, _, now := newGateway(t)
	topic := catalogue.Topic{ID: 1, Name: "t"}
	topic.Limits.DedupWindowMS = base.WhilePending
	g.topics.put(topic, now.Mono())
	item := timeline.Item{
		Partition: base.PartitionID{Topic: 1}, Publish: &timeline.NewEvent{MessageID: "a", UniqueWhileUnfinished: true},
	}
	if got := g.redundantItems([]timeline.Item{item, item}); !maps.Equal(got, map[int]int{1: repeated}) {
		t.Errorf("the redundant items are %v", got)
	}
}
