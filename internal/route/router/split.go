package router

import (
	"bytes"
	"context"
	"math/bits"

	"github.com/almanacdb/almanac/internal/machine/catalogue"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// SplitAt has a range start at each of some logical keys, which are in order. After a failure it may be repeated.
//
// A range splits once at a time, and that takes as long as an election. So the key in the middle comes first, then those in the middle of both
// halves at the same time, and so on.
func (r *Router) SplitAt(ctx context.Context, keys [][]byte) error {
	for step := 1 << bits.Len(uint(len(keys))) >> 1; step > 0; step /= 2 {
		odd := (len(keys)/step + 1) / 2 // multiples of step, among the numbers of the keys
		if err := each(ctx, odd, func(ctx context.Context, i int) error { return r.splitAt(ctx, keys[(2*i+1)*step-1]) }); err != nil {
			return err
		}
	}
	return nil
}

// splitAt splits a range, unless one starts at the key already.
func (r *Router) splitAt(ctx context.Context, key []byte) error {
	list, err := r.Ranges(ctx, catalogue.RangesAfter(key), 1)
	if err != nil {
		return err
	}
	ask := &wire.Split{Key: key}
	if len(list) > 0 && list[0].Span.ContainsKey(key) { // else placement says what is wrong
		if bytes.Equal(list[0].Span.Start, key) {
			return nil
		}
		ask.SpanEpoch = list[0].SpanEpoch
	}
	_, err = r.AskPlacement(ctx, &wire.PlacementRequest{Split: ask})
	return err
}
