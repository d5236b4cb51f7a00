package placement

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

const (
	// maxSizeSplits is the maximum number of concurrent size-based splits.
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

// sizes is the component of the placement service that splits oversized ranges.
type sizes struct {
	*term
	halving      map[base.RangeID]bool // ranges with a size-based split in progress
	unsplittable map[base.RangeID]unsplittable
}

// splitLarge splits ranges that exceed the size limit of their policy. A range that could not be
// split is retried only after it has grown by a quarter.
func (t *sizes) splitLarge(ranges []allocator.Large) {
	for _, d := range ranges {
		if t.halving[d.Range] || d.Bytes < t.unsplittable[d.Range].bytes*5/4 {
			continue
		}
		if len(t.halving) == maxSizeSplits {
			return
		}
		t.halving[d.Range] = true
		t.opts.Peers.Call(d.Leader, wire.MethodSplitKey, d.Range, nil, splitKeyTimeout, func(key []byte, err error) {
			t.box.post(func() { t.halve(d, key, err) })
		})
	}
}

// halve splits a range in two. The range's leader has already searched for a split key: `key` is
// the result, and `err` is set if the search failed.
func (t *sizes) halve(d allocator.Large, key []byte, err error) {
	log := t.opts.Logger.With("range", d.Range, "bytes", d.Bytes)
	r := &request{deadline: t.now.Add(sizeSplitTimeout), serialized: true}
	r.do = func(t *term, r *request) {
		if err := t.split(r, &wire.Split{Key: key, SpanEpoch: d.SpanEpoch}); err != nil {
			r.respond(nil, err)
		}
	}
	r.done = func(_ []byte, err error) {
		delete(t.halving, d.Range)
		delete(t.unsplittable, d.Range)
		switch {
		case err == nil:
			log.Info("split a range because of its size")
		case fault.KindOf(err) == fault.Invalid:
			t.unsplittable[d.Range] = unsplittable{d.Bytes, fault.As(err).Text}
			log.Warn("a range is too large and can't be split", "err", err)
		default:
			log.Debug("could not split an oversized range; will retry", "err", err)
		}
	}
	if err != nil {
		r.respond(nil, err)
		return
	}
	t.submit(r)
}

// problems returns a problem report for each oversized range that will not be split automatically.
func (t *sizes) problems() (list []wire.Problem) {
	for _, id := range slices.Sorted(maps.Keys(t.unsplittable)) {
		if d := t.view.Catalogue.Range(id); d != nil && t.view.Larger(d, t.view.SplitBytes(d), t.now) > 0 {
			list = append(list, wire.Problem{
				Text: t.unsplittable[id].reason + "; it can't be split", Ranges: []base.RangeID{id},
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
