package twophase

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// This file contains decisions that belong to the host of a Coordinator or Recovery, which is
// package txn. They are defined here so that the randomized test (TestWalk) runs the same code.

// Gone reports whether an error means that no range holds the keys any more. A range that still
// exists puts its ID into its errors.
func Gone(err error) bool { return fault.KindOf(err) == fault.NotFound && fault.As(err).Range == 0 }

// ResponseOf extracts the response to one message from the result of its command. A deleted range
// counts as having aborted the attempt.
func ResponseOf(responses []Response, err error) (Response, error) {
	switch {
	case Gone(err):
		return Response{Record: Record{State: Aborted}}, nil
	case err != nil:
		return Response{}, err
	case len(responses) != 1:
		return Response{}, fault.New(fault.Corrupt,
			"a range returned %d results for one two-phase commit request, instead of exactly one", len(responses))
	}
	return responses[0], nil
}

// First returns the key whose range receives the outcome next.
func (o *Outcome) First() []byte {
	if o.Anchor != nil {
		return o.Anchor
	}
	return o.Spans[0].Start
}

// Within returns the outcome for the range that holds First, and the spans that follow that range.
func (o *Outcome) Within(in base.Span) (own Outcome, rest []base.Span) {
	own = *o
	own.Spans = nil
	for _, span := range o.Spans {
		if !in.Contains(span) {
			rest = append(rest, base.Span{Start: in.End, End: span.End})
			span.End = in.End
		}
		own.Spans = append(own.Spans, span)
	}
	return own, rest
}

// Next returns the outcome for the remaining spans after a range has responded. It returns false if
// no span remains, or if the outcome was a proposal that the primary record overruled.
func (o *Outcome) Next(rest []base.Span, decides bool, a Response) (Outcome, bool) {
	next := *o
	next.Anchor, next.Spans = nil, rest
	overruled := decides && (a.State == Committed) != (o.Committed != 0)
	return next, len(rest) > 0 && !overruled
}

// EndsRequest reports whether a failed attempt ends its request, so that the client may be told
// that nothing was written. ambiguous is set if any attempt of the request may have committed.
func (v *Verdict) EndsRequest(ambiguous bool) bool {
	kind := fault.KindOf(v.Cause)
	return v.Final || !ambiguous && (kind == fault.NotFound || kind == fault.TooLarge)
}
