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

// ResponseOf extracts the single response from the result of a two-phase commit command. If the
// range has been deleted, ResponseOf returns a response that says that the transaction attempt is
// aborted.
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

// First returns the key that determines which range receives the outcome next. That key is Anchor
// if it is set, and otherwise the start of the first span.
func (o *Outcome) First() []byte {
	if o.Anchor != nil {
		return o.Anchor
	}
	return o.Spans[0].Start
}

// Within splits the outcome's spans into those inside one range and those after it. The argument
// `in` must be the span of the range that holds o.First(). own is the outcome to send to that
// range. rest holds the spans that lie in later ranges.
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

// Next is called after one range has responded to the transaction outcome o. It returns the outcome
// to send to the remaining spans. It returns false in two cases:
//   - No span remains.
//   - The outcome o was only a proposal, and the transaction record in the primary range holds the
//     opposite outcome.
func (o *Outcome) Next(rest []base.Span, decides bool, a Response) (Outcome, bool) {
	next := *o
	next.Anchor, next.Spans = nil, rest
	overruled := decides && (a.State == Committed) != (o.Committed != 0)
	return next, len(rest) > 0 && !overruled
}

// EndsRequest reports whether the failure of a transaction attempt is final for the whole request.
// If it is, the client may be told that nothing was written. The caller sets ambiguous if any
// attempt of the request may have committed.
func (v *Verdict) EndsRequest(ambiguous bool) bool {
	kind := fault.KindOf(v.Cause)
	return v.Final || !ambiguous && (kind == fault.NotFound || kind == fault.TooLarge)
}
