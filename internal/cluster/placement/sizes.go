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
	// maxSizeSplits is how many ranges split by size at a time.
	maxSizeSplits = 8
	// splitKeyTimeout bounds the search for the middle of a range.
	splitKeyTimeout = 10 * time.Second
	// sizeSplitTimeout bounds a split by size. After it, the next look decides anew.
	sizeSplitTimeout = 10 * time.Second
)

// unsplittable is a range that is too large and can't be split.
type unsplittable struct {
	bytes  uint64 // when that was found out
	reason string
}

// sizes has ranges split that are too large.
type sizes struct {
	*term
	halving      map[base.RangeID]bool // being split
	unsplittable map[base.RangeID]unsplittable
}

// splitLarge splits ranges that have grown above the size of their policy. It tries one that can't
// be split again only once that has grown by a quarter.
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

// halve splits a range at the key that its orderer's node has found.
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
			log.Info("a range has split because of its size")
		case fault.KindOf(err) == fault.Invalid:
			t.unsplittable[d.Range] = unsplittable{d.Bytes, fault.As(err).Text}
			log.Warn("a range is too large and can't be split", "err", err)
		default:
			log.Debug("a range that is too large was not split yet", "err", err)
		}
	}
	if err != nil {
		r.respond(nil, err)
		return
	}
	t.submit(r)
}

// problems says which ranges are too large and stay so.
func (t *sizes) problems() (list []wire.Problem) {
	for _, id := range slices.Sorted(maps.Keys(t.unsplittable)) {
		if d := t.view.Catalogue.Range(id); d != nil && t.view.Larger(d, t.view.SplitBytes(d), t.now) > 0 {
			list = append(list, wire.Problem{Text: t.unsplittable[id].reason + "; it can't be split", Ranges: []base.RangeID{id}})
		}
	}
	if k := t.view.Catalogue.Keyspace(base.DefaultKeyspace); k == nil || k.SplitBytes != 0 {
		return list
	}
	for _, d := range t.view.Catalogue.Over(keys.KeyspaceSpan(base.DefaultKeyspace)) {
		if n := t.view.Larger(d, t.view.Split, t.now); n > 0 {
			list = append(list, wire.Problem{Ranges: []base.RangeID{d.Range},
				Text: fmt.Sprintf(
					"range %d of keyspace default has %d MiB, and this keyspace does not split by itself; "+
						"if no client deletes more than 8192 keys at once, let it: almanac keyspace alter default "+
						"--split-size %dMiB", d.Range, n>>20, t.view.Split>>20)})
		}
	}
	return list
}
