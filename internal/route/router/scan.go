package router

import (
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// scan reads a span in chunks, all at one timestamp.
type scan struct {
	*Router
	options mvcc.RangeOptions
	found   func(at base.Timestamp, kvs []mvcc.KeyValue) error
	final   finalReplica // remembers a replica that is known to be caught up, so that later chunks need no read index
}

// Scan reads a span of any size at the timestamp o.At, or at a fresh timestamp if o.At is 0. It
// reads in chunks of about o.Bytes bytes, each with its own timeout.
//
// Scan passes its results to the callback `found`. The first call has no keys, and only reports the
// read timestamp. Each later call has one chunk. If the callback returns an error, the scan stops.
func (r *Router) Scan(
	ctx context.Context, span base.Span, o mvcc.RangeOptions, found func(base.Timestamp, []mvcc.KeyValue) error,
) error {
	fresh, err := r.FreshTimestamp(ctx)
	switch {
	case err != nil:
		return err
	case o.At > fresh:
		return futureRevision(o.At, fresh) // the oracle has not issued this timestamp yet (K5)
	case o.At == 0:
		o.At = fresh
	}
	if err := found(o.At, nil); err != nil {
		return err
	}
	s := scan{Router: r, options: o, found: found}
	return s.span(ctx, span)
}

func (s *scan) span(ctx context.Context, span base.Span) error {
	bounded, cancel := s.WithTimeout(ctx)
	parts, err := s.cut(bounded, span)
	cancel()
	if err != nil {
		return err
	}
	if s.options.Reverse {
		slices.Reverse(parts)
	}
	for _, part := range parts {
		if err := s.part(ctx, part); err != nil {
			return err
		}
	}
	return nil
}

// part scans a piece of the span that lies within a single range, according to the route cache.
func (s *scan) part(ctx context.Context, part base.Span) error {
	for {
		bounded, cancel := s.WithTimeout(ctx)
		t := newReadTask(wire.ReadRequest{At: s.options.At, Reads: []wire.Read{{Span: part, Options: s.options}}})
		t.Gated = true
		t.final = &s.final
		err := s.Do(bounded, &t.Request)
		cancel()
		if fault.KindOf(err) == fault.WrongRange {
			return s.span(ctx, part) // the range was split
		}
		if err != nil {
			return err
		}
		found := t.reply.Results[0]
		kvs := found.KVs
		if len(kvs) > 0 {
			if err := s.found(s.options.At, kvs); err != nil {
				return err
			}
		}
		if !found.More {
			return nil
		}
		if last := kvs[len(kvs)-1].Key; s.options.Reverse {
			part.End = last
		} else {
			part.Start = base.PointSpan(last).End
		}
	}
}
