package events

import (
	"errors"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// commitDistinct calls commit with one publish for each message ID, because a range takes only one
// item for an event. A rejected item keeps its index in items.
func (g *Gateway) commitDistinct(items []timeline.Item, commit func([]timeline.Item) error) error {
	redundant := g.redundantItems(items)
	if len(redundant) == 0 {
		return commit(items)
	}
	var distinct []timeline.Item
	var indexes []uint32 // of distinct, in items
	for i := range items {
		if !redundant[i] {
			distinct, indexes = append(distinct, items[i]), append(indexes, uint32(i))
		}
	}
	err := commit(distinct)
	var f *fault.Error
	if !errors.As(err, &f) || f.Item == nil || int(f.Item.Index) >= len(indexes) {
		return err
	}
	rejection, item := *f, *f.Item
	item.Index, rejection.Item = indexes[item.Index], &item
	return &rejection
}

// redundantItems returns the indexes of the items that have no effect. As in a plain publish, a
// later event is a duplicate of an earlier one whose message ID is still taken, and replaces one
// that is still pending. Where a plain publish would deliver both events, both items stay, and the
// transaction is rejected. A second cancel if pending finds nothing to cancel.
func (g *Gateway) redundantItems(items []timeline.Item) map[int]bool {
	pending := func(e *timeline.NewEvent) bool { return e.DelayMS > 0 || e.DueMS > g.store.Timestamps().OracleTime() }
	hasWindow := func(id base.TopicID) bool { return g.topics.byID(id).Limits.DedupWindowMS != base.WhilePending }
	type name struct {
		partition base.PartitionID
		id        string
	}
	latest, redundant := map[name]int{}, map[int]bool{}
	cancelled := map[name]bool{}
	for i := range items {
		if c := items[i].Cancel; c != nil && items[i].IfPending && c.MessageID != "" {
			n := name{items[i].Partition, c.MessageID}
			if cancelled[n] {
				redundant[i] = true
			}
			cancelled[n] = true
		}
		e := items[i].Publish
		if e == nil || e.MessageID == "" {
			continue
		}
		n := name{items[i].Partition, e.MessageID}
		before, seen := latest[n]
		switch {
		case !seen:
		case !e.Replace && (hasWindow(n.partition.Topic) || pending(items[before].Publish)):
			redundant[i] = true
			continue
		case e.Replace && pending(items[before].Publish) && !items[before].Publish.Expects:
			// an expectation must not go unchecked
			redundant[before] = true
		}
		latest[n] = i
	}
	return redundant
}
