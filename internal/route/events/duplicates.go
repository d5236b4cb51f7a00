package events

import (
	"errors"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// commitDistinct removes the items of a transaction that would have no effect, and passes the rest
// to the callback `commit`. The removal is needed because a range accepts only one item per event.
// If an item is rejected, the error reports the item's index in the original list.
func (g *Gateway) commitDistinct(items []timeline.Item, commit func([]timeline.Item) error) error {
	redundant := g.redundantItems(items)
	if len(redundant) == 0 {
		return commit(items)
	}
	var distinct []timeline.Item
	var indexes []uint32 // indexes[i] is the index in items of distinct[i]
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

// redundantItems returns the indexes of the transaction items that would have no effect. If two
// items have the same message ID, the same rules apply as outside a transaction:
//   - The second of two publishes is redundant if it would be dropped as a duplicate.
//   - The first of two publishes is redundant if its event is not due yet and the second publish
//     replaces that event.
//   - The second of two cancels with IfPending is redundant, because it would find nothing to
//     cancel.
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
			// This publish replaces the earlier one, so drop the earlier item. An earlier item with
			// an expect_last condition is not dropped, because its condition would then go
			// unchecked.
			redundant[before] = true
		}
		latest[n] = i
	}
	return redundant
}
