package events

import (
	"context"
	"errors"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// commitDistinct passes the items of a transaction to the callback `commit`, leaving out those that
// would have no effect. They must be left out because a range accepts only one item per event. If
// an item is rejected, the error has the item's index in the original list.
func (g *Gateway) commitDistinct(ctx context.Context, items []timeline.Item, commit func([]timeline.Item) error) error {
	if !g.store.LevelKnown() && repeatsID(items) { // The level decides whether those items are valid.
		if err := g.router.AwaitKnownLevel(ctx); err != nil {
			return err
		}
	}
	redundant, err := g.redundantItems(items)
	if err != nil {
		return err
	}
	if len(redundant) == 0 {
		return commit(items)
	}
	var distinct []timeline.Item
	var indexes []uint32 // indexes[i] is the index in items of distinct[i]
	for i := range items {
		if _, omitted := redundant[i]; !omitted {
			distinct, indexes = append(distinct, items[i]), append(indexes, uint32(i))
		}
	}
	err = commit(distinct)
	if err == nil {
		for i := range distinct {
			items[indexes[i]].Outcome = distinct[i].Outcome
		}
		inferOutcomes(items, redundant)
	}
	var f *fault.Error
	if !errors.As(err, &f) || f.Item == nil || int(f.Item.Index) >= len(indexes) {
		return err
	}
	rejection, item := *f, *f.Item
	item.Index, rejection.Item = indexes[item.Index], &item
	return &rejection
}

// repeatsID reports whether several items have the same message ID.
func repeatsID(items []timeline.Item) bool {
	seen := make(map[string]bool)
	for i := range items {
		var id string
		switch it := &items[i]; {
		case it.Publish != nil:
			id = it.Publish.MessageID
		case it.Cancel != nil:
			id = it.Cancel.MessageID
		case it.Move != nil:
			id = it.Move.Event.MessageID
		}
		if seen[id] {
			return true
		}
		seen[id] = id != ""
	}
	return false
}

// repeated marks a redundant item that only repeats an earlier one.
const repeated = -1

// inferOutcomes sets the outcomes of redundant publishes, as if the items had run in order.
func inferOutcomes(items []timeline.Item, redundant map[int]int) {
	for i := len(items) - 1; i >= 0; i-- {
		switch by, omitted := redundant[i]; {
		case !omitted || items[i].Publish == nil:
		case by == repeated:
			items[i].Outcome = timeline.OutcomeDuplicate
		default: // the replacement has found the state that this item would have found
			items[i].Outcome, items[by].Outcome = items[by].Outcome, timeline.OutcomeReplaced
			if items[i].Outcome == timeline.OutcomeReplaced && !items[i].Publish.Replace {
				items[i].Outcome = timeline.OutcomeDuplicate
			}
		}
	}
}

// redundantItems finds the transaction items that would have no effect. It maps the index of each
// to the index of the item that replaces it, or to `repeated`. It compares items that have the same
// message ID and ordering key, by the same rules as outside a transaction:
//   - If a second publish would be dropped as a duplicate, the second publish is redundant.
//   - If a second publish is a replacement, the first publish is redundant.
//   - If a second cancel has IfPending set, it would find nothing to cancel, so it is redundant.
//     With IfUnfinished, it does all that the first one does, so that one is redundant.
//
// It refuses two publishes for different tasks. In all other cases both items are kept, and the
// range rejects the transaction, unless a cancel frees the ID for a publish.
func (g *Gateway) redundantItems(items []timeline.Item) (map[int]int, error) {
	pending := func(e *timeline.NewEvent) bool { return e.DelayMS > 0 || e.DueMS > g.store.Timestamps().OracleTime() }
	hasWindow := func(id base.TopicID) bool { return g.topics.byID(id).Limits.DedupWindowMS != base.WhilePending }
	type name struct {
		partition base.PartitionID
		id        string
		key       uint64
	}
	anyKey := g.store.IgnoresKeys()
	nameOf := func(it *timeline.Item, id string, key uint64) name {
		if anyKey {
			key = 0
		}
		return name{it.Partition, id, key}
	}
	latest, redundant := map[name]int{}, map[int]int{}
	cancelled := map[name]int{}
	for i := range items {
		if c := items[i].Cancel; c != nil && items[i].IfPending && c.MessageID != "" {
			n := nameOf(&items[i], c.MessageID, c.KeyDigest)
			delete(latest, n) // A later publish does not repeat the event that this item cancels.
			if first, seen := cancelled[n]; seen && !items[i].IfUnfinished {
				redundant[i] = repeated
				continue
			} else if seen {
				redundant[first] = repeated
			}
			cancelled[n] = i
		}
		e := items[i].Publish
		if e == nil || e.MessageID == "" {
			continue
		}
		n := nameOf(&items[i], e.MessageID, timeline.KeyDigest(e.OrderingKey))
		delete(cancelled, n) // A later cancel refers to this event.
		before, seen := latest[n]
		switch {
		case !seen:
		case !anyKey && !timeline.SameTask(items[before].Publish.Headers, e.Headers):
			return nil, refusedItem(i, timeline.OtherTask(e.MessageID))
		case e.UniqueWhileUnfinished:
			// After a plain publish, the result would depend on whether that one is a duplicate.
			if first := items[before].Publish; first.UniqueWhileUnfinished || first.Replace {
				redundant[i] = repeated
				continue
			}
		case !e.Replace && (hasWindow(n.partition.Topic) || pending(items[before].Publish)):
			redundant[i] = repeated
			continue
		case e.Replace && !items[before].Publish.Expects:
			// This publish replaces the earlier one, so drop the earlier item. Items with an
			// expect_last condition are never dropped in this way, because the condition must be
			// checked.
			redundant[before] = i
		}
		latest[n] = i
	}
	return redundant, nil
}
