package twophase

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// This file contains helpers for package txn, which sends the messages of a Coordinator or a
// Recovery. The helpers are defined in this package so that its randomized test (TestWalk) can run
// the same code as package txn.

// Gone reports whether err means that the range for the requested keys has been deleted. Such an
// error has the kind NotFound and no range ID. A NotFound error from an existing range always
// carries that range's ID.
func Gone(err error) bool { return fault.KindOf(err) == fault.NotFound && fault.As(err).Range == 0 }

// ResponseOf returns the single response of a two-phase commit command. If the range has been
// deleted, ResponseOf reports the transaction attempt as aborted.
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

// First returns a key in the next range to which the outcome must be sent. The key is o.Anchor if
// that is set, and otherwise the start of the first span.
func (o *Outcome) First() []byte {
	if o.Anchor != nil {
		return o.Anchor
	}
	return o.Spans[0].Start
}

// Within splits the outcome at the end of one range. The argument `in` must be the span of the
// range that holds o.First(). The first result is the outcome to send to that range. The second
// result lists the spans that lie in later ranges.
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

// Next returns the transaction outcome to send to the remaining spans, after one range has
// responded to the outcome o. It returns false in two cases:
//   - No span remains.
//   - The outcome o was only a proposal, and the primary range had already recorded the opposite
//     outcome for the transaction.
func (o *Outcome) Next(rest []base.Span, decides bool, a Response) (Outcome, bool) {
	next := *o
	next.Anchor, next.Spans = nil, rest
	overruled := decides && (a.State == Committed) != (o.Committed != 0)
	return next, len(rest) > 0 && !overruled
}

// EndsRequest reports whether a failed transaction attempt also fails the whole request. If so, the
// caller can safely tell the client that nothing was written. The argument `ambiguous` must be true
// if any attempt of the request might have committed.
func (v *Verdict) EndsRequest(ambiguous bool) bool {
	kind := fault.KindOf(v.Cause)
	return v.Final || !ambiguous &&
		(kind == fault.NotFound || kind == fault.TooLarge || kind == fault.QuotaExceeded || kind == fault.DiskFull)
}
