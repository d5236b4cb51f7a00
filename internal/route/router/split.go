package router

import (
	"bytes"
	"context"
	"math/bits"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// SplitAt splits ranges so that a range starts at each of the given logical keys, which must be
// sorted. It is safe to retry after a failure.
//
// A range can run only one split at a time, and a split takes as long as an election. SplitAt
// therefore bisects: it splits at the middle key first, then at the middle keys of both halves in
// parallel, and so on.
func (r *Router) SplitAt(ctx context.Context, keys [][]byte) error {
	for step := 1 << bits.Len(uint(len(keys))) >> 1; step > 0; step /= 2 {
		// number of splits in this pass, which uses the odd multiples of step as key numbers
		odd := (len(keys)/step + 1) / 2
		if err := each(ctx, odd, func(ctx context.Context, i int) error {
			return r.splitAt(ctx, keys[(2*i+1)*step-1])
		}); err != nil {
			return err
		}
	}
	return nil
}

// splitAt splits the range that holds key. If an automatic split has already created that boundary,
// the same request makes it permanent.
func (r *Router) splitAt(ctx context.Context, key []byte) error {
	d, err := r.RangeAt(ctx, key)
	if err != nil {
		return err
	}
	if bytes.Equal(d.Span.Start, key) {
		_, automatic, err := Record(ctx, r, &catalogue.AutomaticTable, catalogue.AutomaticKey(key))
		if !automatic {
			return err
		}
	}
	// If no range holds the key, the placement service returns an error that explains why.
	_, err = r.CallPlacement(ctx, &wire.PlacementRequest{Split: &wire.Split{Key: key, SpanEpoch: d.SpanEpoch}})
	return err
}

// RangeAt reads the catalogue to find the descriptor of the range that holds a logical key. If
// there is no such range, the range ID in the result is 0.
func (r *Router) RangeAt(ctx context.Context, key []byte) (d base.RangeDescriptor, err error) {
	list, err := r.Ranges(ctx, catalogue.RangesAfter(key), 1)
	if len(list) > 0 && list[0].Span.ContainsKey(key) {
		d = list[0]
	}
	return d, err
}
