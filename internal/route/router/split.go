package router

import (
	"bytes"
	"context"
	"math/bits"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// SplitAt has a range start at each of some logical keys, which are in order. After a failure it
// may be repeated.
//
// A range splits once at a time, and that takes as long as an election. So the key in the middle
// comes first, then those in the middle of both halves at the same time, and so on.
func (r *Router) SplitAt(ctx context.Context, keys [][]byte) error {
	for step := 1 << bits.Len(uint(len(keys))) >> 1; step > 0; step /= 2 {
		odd := (len(keys)/step + 1) / 2 // multiples of step, among the numbers of the keys
		if err := each(ctx, odd, func(ctx context.Context, i int) error {
			return r.splitAt(ctx, keys[(2*i+1)*step-1])
		}); err != nil {
			return err
		}
	}
	return nil
}

// splitAt splits a range, unless one starts at the key already.
func (r *Router) splitAt(ctx context.Context, key []byte) error {
	d, err := r.RangeAt(ctx, key)
	if err != nil || bytes.Equal(d.Span.Start, key) {
		return err
	}
	// if there is no range, placement says why
	_, err = r.CallPlacement(ctx, &wire.PlacementRequest{Split: &wire.Split{Key: key, SpanEpoch: d.SpanEpoch}})
	return err
}

// RangeAt returns the range that owns a logical key, by the catalogue. Its id is 0 if none does.
func (r *Router) RangeAt(ctx context.Context, key []byte) (d base.RangeDescriptor, err error) {
	list, err := r.Ranges(ctx, catalogue.RangesAfter(key), 1)
	if len(list) > 0 && list[0].Span.ContainsKey(key) {
		d = list[0]
	}
	return d, err
}
