package placement

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/load"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

const (
	// maxSizeSplits is the maximum number of concurrent automatic splits.
	maxSizeSplits = 8
	// splitKeyTimeout is the timeout for finding the key that splits a range in half.
	splitKeyTimeout = 10 * time.Second
	// sizeSplitTimeout is the timeout for splitting an oversized range. After a timeout, the next
	// planning pass decides whether to try again.
	sizeSplitTimeout = 10 * time.Second
)

// unsplittable describes a range that is too large but cannot be split.
type unsplittable struct {
	bytes  uint64 // the range's size when the split failed
	reason string
}

// sizes is the component of the placement service that splits oversized and hot ranges.
type sizes struct {
	*term
	halving      map[base.RangeID]bool // ranges with an automatic split in progress
	unsplittable map[base.RangeID]unsplittable
	undivided    map[base.RangeID]undivided
}

// splitLarge splits ranges that exceed the size limit of their policy. A range that could not be
// split is retried only after it has grown by a quarter.
func (t *sizes) splitLarge(ranges []allocator.Large) {
	for _, d := range ranges {
		if d.Bytes < t.unsplittable[d.Range].bytes*5/4 {
			continue
		}
		t.halve(d, observe.SplitBySize, t.askLeader(d, wire.MethodSplitKey, splitKeyTimeout), func(err error) {
			if delete(t.unsplittable, d.Range); fault.KindOf(err) == fault.Invalid {
				t.unsplittable[d.Range] = unsplittable{d.Bytes, fault.As(err).Text}
			}
		})
	}
}

// undivided describes a hot range whose load no split would divide.
type undivided struct {
	retryAt clock.Mono
	reason  string
}

// loadSplitRetryDelay is the time until the next search for a key that divides a range's load.
const loadSplitRetryDelay = time.Minute

// splitHot splits ranges whose load exceeds the setting `split-load` (R10).
func (t *sizes) splitHot(ranges []allocator.Large) {
	maps.DeleteFunc(t.undivided, func(_ base.RangeID, u undivided) bool {
		return t.now.Sub(u.retryAt) > loadSplitRetryDelay
	})
	for _, d := range ranges {
		t.splitByLoad(d, t.askLeader(d, wire.MethodLoadSplitKey, 3*load.PhaseDuration))
	}
}

// growTopics splits the ranges of active topics that have too few for their cluster (R10).
func (t *sizes) growTopics(splits []allocator.Growth) {
	for _, g := range splits {
		t.splitByLoad(g.Large, func(found func([]byte, error)) { found(g.Key, nil) })
	}
}

func (t *sizes) splitByLoad(d allocator.Large, search keySearch) {
	// A search can take long, so these ranges must leave room for oversized ones.
	if t.now < t.undivided[d.Range].retryAt || len(t.halving) >= maxSizeSplits*3/4 {
		return
	}
	t.halve(d, observe.SplitByLoad, search, func(err error) {
		delete(t.undivided, d.Range)
		if fault.KindOf(err) == fault.Invalid {
			t.undivided[d.Range] = undivided{t.now.Add(loadSplitRetryDelay), fault.As(err).Text}
		}
	})
}

// keySearch finds a split key. It may call `found` on any goroutine.
type keySearch func(found func(key []byte, err error))

func (t *sizes) askLeader(d allocator.Large, method wire.Method, timeout time.Duration) keySearch {
	return func(found func([]byte, error)) { t.opts.Peers.Call(d.Leader, method, d.Range, nil, timeout, found) }
}

// halve splits a range at the key that the search finds. It does nothing, and does not call `done`,
// if the range or the cluster is busy with other splits.
func (t *sizes) halve(d allocator.Large, cause observe.SplitCause, search keySearch, done func(error)) {
	if t.halving[d.Range] || len(t.halving) == maxSizeSplits || t.view.Catalogue.MergeOf(d.Range) != nil {
		return
	}
	t.halving[d.Range] = true
	log := t.opts.Logger.With("range", d.Range, "bytes", d.Bytes, "cause", cause)
	r := &request{serialized: true, done: func(_ []byte, err error) {
		delete(t.halving, d.Range)
		switch done(err); {
		case err == nil:
			log.Info("split a range automatically")
		case fault.KindOf(err) == fault.Invalid:
			log.Warn("a range should split but cannot", "err", err)
		default:
			log.Debug("could not split a range; will retry", "err", err)
		}
	}}
	search(func(key []byte, err error) {
		t.box.post(func() {
			if err != nil {
				r.respond(nil, err)
				return
			}
			r.deadline, r.do = t.now.Add(sizeSplitTimeout), func(t *term, r *request) {
				if err := t.split(r, &wire.Split{Key: key, SpanEpoch: d.SpanEpoch}, cause); err != nil {
					r.respond(nil, err)
				}
			}
			t.submit(r)
		})
	})
}

// problems returns a problem report for each oversized or hot range that will not be split
// automatically.
func (t *sizes) problems() (list []wire.Problem) {
	for _, id := range slices.Sorted(maps.Keys(t.undivided)) {
		if d := t.view.Catalogue.Range(id); d != nil && t.view.HotLoad(d, t.now) > 0 {
			list = append(list, wire.Problem{Ranges: []base.RangeID{id}, Text: fmt.Sprintf(
				"range %d serves %d operations per second, but a split would not help: %s",
				id, t.view.HotLoad(d, t.now), t.undivided[id].reason)})
		}
	}
	for _, id := range slices.Sorted(maps.Keys(t.unsplittable)) {
		if d := t.view.Catalogue.Range(id); d != nil && t.view.Larger(d, t.view.SplitBytes(d), t.now) > 0 {
			list = append(list, wire.Problem{
				Text: t.unsplittable[id].reason + "; it can't be split", Ranges: []base.RangeID{id},
				Advice: d.Topic != 0, // a large partition works, but takes longer to move
			})
		}
	}
	if k := t.view.Catalogue.Keyspace(base.DefaultKeyspace); k == nil || k.SplitBytes != 0 {
		return list
	}
	for _, d := range t.view.Catalogue.Over(keys.KeyspaceSpan(base.DefaultKeyspace)) {
		if n := t.view.Larger(d, t.view.Split, t.now); n > 0 {
			list = append(list, wire.Problem{Ranges: []base.RangeID{d.Range},
				Text: fmt.Sprintf(
					"range %d of keyspace default has %d MiB, and this keyspace is not split automatically; "+
						"if no client deletes more than 8192 keys at once, enable splitting: almanac keyspace alter "+
						"default "+
						"--split-size %dMiB", d.Range, n>>20, t.view.Split>>20)})
		}
	}
	return list
}
