package router

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// maxParallelReads is the maximum number of concurrent requests when one operation fans out to
// several ranges.
const maxParallelReads = 16

// readParts reads spans that lie in several ranges, all at one timestamp. It uses a fresh timestamp
// if the request specifies none.
func (r *Router) readParts(ctx context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
	if req.At == 0 {
		fresh, err := r.FreshTimestamp(ctx)
		if err != nil {
			return wire.ReadReply{}, err
		}
		req.At = fresh
	}
	reply := wire.ReadReply{At: req.At, Results: make([]mvcc.RangeResult, len(req.Reads))}
	if req.Explain {
		reply.Info = &wire.ReadInfo{Path: wire.PathLeader}
	}
	return reply, each(ctx, len(req.Reads), func(ctx context.Context, i int) (err error) {
		reply.Results[i], err = r.readSpan(ctx, req.Reads[i], req.At, req.From)
		return err
	})
}

// readSpan reads a span. If the span lies in several ranges, readSpan splits it at the range
// boundaries and reads each part recursively. The recursion is needed because a part may also turn
// out to lie in several ranges.
func (r *Router) readSpan(
	ctx context.Context, read wire.Read, at base.Timestamp, from base.NodeID,
) (mvcc.RangeResult, error) {
	reply, err := newReadTask(wire.ReadRequest{At: at, From: from, Reads: []wire.Read{read}}).await(ctx, r)
	if err == nil {
		return reply.Results[0], nil
	}
	if fault.KindOf(err) != fault.WrongRange {
		return mvcc.RangeResult{}, err
	}
	parts, err := r.cut(ctx, read.Span)
	if err != nil {
		return mvcc.RangeResult{}, err
	}
	if read.Options.NoCount {
		page := mvcc.NewPage(read.Options)
		for i := 0; i < len(parts) && !page.More; i++ {
			result, err := r.readSpan(ctx, wire.Read{Span: parts[i], Options: page.Next()}, at, from)
			if err != nil {
				return mvcc.RangeResult{}, err
			}
			page.Add(result)
		}
		return page.RangeResult, nil
	}
	results := make([]mvcc.RangeResult, len(parts))
	found := int64(0)
	one := func(ctx context.Context, i int) (err error) {
		results[i], err = r.readSpan(ctx, wire.Read{Span: parts[i], Options: read.Options.Part(found)}, at, from)
		return err
	}
	done := 0
	for ; read.Options.InOrder() && found < read.Options.Limit && done < len(parts); done++ {
		if err := one(ctx, done); err != nil {
			return mvcc.RangeResult{}, err
		}
		found += int64(len(results[done].KVs))
	}
	err = each(ctx, len(parts)-done, func(ctx context.Context, i int) error { return one(ctx, done+i) })
	if err != nil {
		return mvcc.RangeResult{}, err
	}
	return read.Options.Merge(results), nil
}

// each calls f(ctx, i) for every i in [0, n), and returns the first error. At most maxParallelReads
// calls run concurrently.
func each(ctx context.Context, n int, f func(ctx context.Context, i int) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxParallelReads)
	for i := range n {
		group.Go(func() error { return f(ctx, i) })
	}
	return group.Wait()
}

// cut splits a span into one part per range, using the range boundaries that this node knows.
func (r *Router) cut(ctx context.Context, span base.Span) (parts []base.Span, err error) {
	for {
		rt, err := r.Lookup(ctx, span.Start)
		if err != nil {
			return nil, err
		}
		if rt.Desc.Span.Contains(span) {
			return append(parts, span), nil
		}
		end := rt.Desc.Span.End
		parts = append(parts, base.Span{Start: span.Start, End: end})
		span.Start = end
	}
}
