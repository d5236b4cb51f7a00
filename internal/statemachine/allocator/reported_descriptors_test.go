package allocator

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// apply changes the records of ranges as Follow says.
func (v *View) apply(t *testing.T, old, now []*base.RangeDescriptor) {
	t.Helper()
	for _, d := range old {
		v.Catalogue.Delete(base.PointSpan(catalogue.RangeKey(d.Span)))
	}
	for _, d := range now {
		v.hold(t, *d)
	}
}

// tiles says where the ranges of the catalogue do not cover [a, z) exactly once.
func (v *View) tiles() error {
	at := []byte("a")
	for _, d := range v.Catalogue.Ranges.All() {
		if !bytes.Equal(d.Span.Start, at) {
			return fmt.Errorf("a range starts at %q instead of %q", d.Span.Start, at)
		}
		at = d.Span.End
	}
	if string(at) != "z" {
		return fmt.Errorf("the ranges end at %q", at)
	}
	return nil
}

// Ranges split at random, and their leaders report some of the splits, out of order and possibly
// late. After each update the catalogue covers every key exactly once, and in the end it contains
// every range.
func TestFollow(t *testing.T) {
	for seed := range uint64(200) {
		rng := rand.New(rand.NewPCG(seed, 1))
		v := view(t, 1)
		truth := []base.RangeDescriptor{
			{Range: 1, Span: base.Span{Start: []byte("a"), End: []byte("z")}, SpanEpoch: 1, ConfigEpoch: 1},
		}
		v.hold(t, truth[0])
		hear := func(d base.RangeDescriptor) {
			if was := v.Catalogue.Range(d.Range); was != nil && !Newer(&d, was) {
				return
			}
			if known := v.Reported[d.Range]; known == nil || Newer(&d, known) {
				v.Reported[d.Range] = &d
			}
			old, now := v.Follow(&d)
			v.apply(t, old, now)
			if err := v.tiles(); err != nil {
				t.Fatalf("seed %d: after %+v: %v", seed, d, err)
			}
		}
		for next := base.RangeID(2); next < 20; next++ {
			i := rng.IntN(len(truth))
			left := &truth[i]
			key := []byte{left.Span.Start[0], byte(rng.IntN(256)), byte(next)}
			if !left.Span.ContainsKey(key) || bytes.Equal(key, left.Span.Start) {
				continue
			}
			right := *left
			right.Range, right.Span.Start, left.Span.End = next, key, key
			left.SpanEpoch++
			right.SpanEpoch = left.SpanEpoch
			truth = slices.Insert(truth, i+1, right)
			for range rng.IntN(4) {
				hear(truth[rng.IntN(len(truth))])
			}
		}
		for range 2 {
			for _, i := range rng.Perm(len(truth)) {
				hear(truth[i])
			}
		}
		for i, d := range v.Catalogue.Ranges.All() {
			if d.Range != truth[i].Range || d.SpanEpoch != truth[i].SpanEpoch ||
				!bytes.Equal(d.Span.End, truth[i].Span.End) {
				t.Fatalf("seed %d: range %+v is recorded as %+v", seed, truth[i], *d)
			}
		}
	}
}

// A merged range replaces both old records, and a range with new replicas replaces its own.
func TestFollowMergeAndMove(t *testing.T) {
	v := view(t, 1)
	span := func(from, to string) base.Span { return base.Span{Start: []byte(from), End: []byte(to)} }
	v.hold(t, base.RangeDescriptor{Range: 1, Span: span("a", "m"), SpanEpoch: 3, ConfigEpoch: 1})
	v.hold(t, base.RangeDescriptor{Range: 2, Span: span("m", "z"), SpanEpoch: 2, ConfigEpoch: 1})
	for _, x := range []struct {
		what string
		told base.RangeDescriptor
		old  int
	}{
		{"merged", base.RangeDescriptor{Range: 1, Span: span("a", "z"), SpanEpoch: 4, ConfigEpoch: 1}, 2},
		{"merged, as of before", base.RangeDescriptor{Range: 1, Span: span("a", "z"), SpanEpoch: 3, ConfigEpoch: 1}, 0},
		{"moved", base.RangeDescriptor{Range: 1, Span: span("a", "m"), SpanEpoch: 3, ConfigEpoch: 2}, 1},
		{"another range at the same epoch",
			base.RangeDescriptor{Range: 7, Span: span("a", "m"), SpanEpoch: 3, ConfigEpoch: 2}, 0},
	} {
		v.Reported = map[base.RangeID]*base.RangeDescriptor{x.told.Range: &x.told}
		if old, now := v.Follow(&x.told); len(old) != x.old && (x.old > 0 || now != nil) {
			t.Errorf("%s: %d records end, %d begin", x.what, len(old), len(now))
		}
	}
}

// The catalogue adopts the reported span of a chain but not its members, because the head may not
// yet know which members placement has chosen.
func TestFollowAChain(t *testing.T) {
	v := view(t, 1)
	span := func(from, to string) base.Span { return base.Span{Start: []byte(from), End: []byte(to)} }
	chain := base.RangeDescriptor{
		Range: 1, Span: span("a", "z"), SpanEpoch: 1, ConfigEpoch: 7, Term: 7, Protocol: base.ProtocolChain,
	}
	record := chain
	record.ConfigEpoch, record.Replicas = 8, recorded("1 2").Members
	v.hold(t, record)
	left, right := chain, chain
	left.Span, left.SpanEpoch = span("a", "m"), 2
	right.Range, right.Span, right.SpanEpoch, right.ConfigEpoch = 2, span("m", "z"), 2, 8
	v.Reported = map[base.RangeID]*base.RangeDescriptor{1: &left, 2: &right}
	old, now := v.Follow(&left)
	if len(old) != 1 || len(now) != 2 || now[0].ConfigEpoch != 8 || len(now[0].Replicas) != 2 ||
		now[0].SpanEpoch != 2 || now[1] != &right {
		t.Fatalf("%+v becomes %+v", old, now)
	}
	v.apply(t, old, now)
	if later := (base.RangeDescriptor{
		Range: 1, Span: left.Span, SpanEpoch: 2, ConfigEpoch: 9, Protocol: base.ProtocolChain,
	}); Newer(&later, v.Catalogue.Range(1)) {
		t.Error("the catalogue follows the members of a chain")
	}
}
