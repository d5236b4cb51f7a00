package events

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestTopicCacheForgets(t *testing.T) {
	_, _, hand := newGateway(t)
	c := topicCache{byName: make(map[string]cachedTopic)}
	c.put(catalogue.Topic{ID: 1, Name: "t", Partitions: 4}, hand.Mono())
	if _, ok := c.get("t", hand.Mono().Add(topicCacheTTL-1)); !ok {
		t.Error("forgotten early")
	}
	if known, other := c.byID(1), c.byID(2); known.Name != "t" || other.ID != 0 {
		t.Errorf("by id: %v and %v", known, other)
	}
	if _, ok := c.get("t", hand.Mono().Add(topicCacheTTL)); ok {
		t.Error("remembered too long")
	}
	c.drop(catalogue.Topic{ID: 1, Name: "t"}, hand.Mono())
	if _, ok := c.get("t", hand.Mono()); ok {
		t.Error("not dropped")
	}
}

// A lookup that started before a topic was deleted or recreated may complete afterwards. Its stale
// result must not enter the cache.
func TestLateLookupDoesNotRestoreDeletedTopic(t *testing.T) {
	_, _, hand := newGateway(t)
	c := topicCache{byName: make(map[string]cachedTopic)}
	topic := func(id base.TopicID) catalogue.Topic { return catalogue.Topic{ID: id, Name: "t"} }
	wants := func(what string, id base.TopicID) {
		t.Helper()
		if got, ok := c.get("t", hand.Mono()); ok != (id != 0) || (ok && got.ID != id) {
			t.Errorf("%s: topic %d, %v; not %d", what, got.ID, ok, id)
		}
	}
	c.drop(topic(3), hand.Mono()) // deleted here, and never looked up before
	c.put(topic(3), hand.Mono())
	wants("looked up before it was deleted", 0)
	c.put(topic(5), hand.Mono())
	wants("made again", 5)
	c.put(topic(3), hand.Mono())
	c.drop(topic(3), hand.Mono())
	wants("of the one before it", 5)
	c.drop(topic(5), hand.Mono())
	wants("deleted again", 0)
	hand.Advance(topicCacheTTL)
	c.put(topic(5), hand.Mono())
	wants("long afterwards", 0)
}
