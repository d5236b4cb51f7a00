package events

import (
	"errors"

	"github.com/almanacdb/almanac/internal/machine/timeline"
	"github.com/almanacdb/almanac/internal/words/base"
	"github.com/almanacdb/almanac/internal/words/fault"
)

// commitDistinct calls commit with one publish for each message ID, because a range takes only one
// item for an event. A rejected item keeps its index in items.
func commitDistinct(items []timeline.Item, commit func([]timeline.Item) error) error {
	redundant := redundantItems(items)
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

// redundantItems returns the indexes of the items that have no effect. As in a plain publish, a later
// event with the same message ID is a duplicate, unless it replaces the earlier one. A second cancel
// if pending finds nothing to cancel.
func redundantItems(items []timeline.Item) map[int]bool {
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
		case seen && !e.Replace:
			redundant[i] = true
			continue
		case seen && !items[before].Publish.Expects: // an expectation must not go unchecked
			redundant[before] = true
		}
		latest[n] = i
	}
	return redundant
}
