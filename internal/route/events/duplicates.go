package events

import (
	"errors"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// commitDistinct removes the redundant items of a transaction, and passes the rest to the function
// commit. This is needed because a range accepts only one item per event. If an item is rejected,
// the error reports the item's index in the original list.
func (g *Gateway) commitDistinct(items []timeline.Item, commit func([]timeline.Item) error) error {
	redundant := g.redundantItems(items)
	if len(redundant) == 0 {
		return commit(items)
	}
	var distinct []timeline.Item
	var indexes []uint32 // for each item of distinct, its index in items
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

// redundantItems returns the indexes of the transaction items that would have no effect. For two
// items with the same message ID, the rules match those outside a transaction:
//   - A second publish is redundant if it would be deduplicated.
//   - The first publish is redundant if its event is pending and the second publish replaces it.
//   - A second cancel with IfPending is redundant, because it would find nothing to cancel.
//
// In the remaining cases, both items are kept, and the range rejects the transaction.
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
			// Drop the replaced item. An item with an expect_last condition is kept instead,
			// because the condition would otherwise go unchecked.
			redundant[before] = true
		}
		latest[n] = i
	}
	return redundant
}
