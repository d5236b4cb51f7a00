package events

import (
	"maps"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Without a deduplication window, two plain publishes would both count.
func TestTransactionPublishesAUniqueIDOnce(t *testing.T) {
	g, _, now := newGateway(t)
	topic := catalogue.Topic{ID: 1, Name: "t"}
	topic.Limits.DedupWindowMS = base.WhilePending
	g.topics.put(topic, now.Mono())
	item := timeline.Item{
		Partition: base.PartitionID{Topic: 1}, Publish: &timeline.NewEvent{MessageID: "a", UniqueWhileUnfinished: true},
	}
	got, err := g.redundantItems([]timeline.Item{item, item})
	if err != nil || !maps.Equal(got, map[int]int{1: repeated}) {
		t.Errorf("the redundant items are %v, %v", got, err)
	}
}
