package txn

import (
	"context"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// check validates the read set of a transaction, querying all of its ranges in parallel.
func (t *Transactions) check(ctx context.Context, c *twophase.Check, done func(twophase.Response, error)) {
	requests := t.checkRequests(c)
	replies := &checkReplies{pending: len(requests)}
	for _, req := range requests {
		t.router.BeginReadAt(spans.Detach(ctx), messageTimeout, req, maxLockRetries,
			func(reply wire.ReadReply, err error) {
				if err == nil {
					err = verifyReply(c, reply)
				}
				decisive := replies.record(err)
				if decisive {
					done(twophase.Response{}, err)
				}
			})
	}
}

// checkReplies counts the replies that a check still needs.
type checkReplies struct {
	mu      sync.Mutex
	pending int
}

// record counts a reply, and reports whether it decides the check. Exactly one reply does: the
// first failure, or else the last success.
func (r *checkReplies) record(err error) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.pending == 0:
		return false
	case err != nil:
		r.pending = 0
	default:
		r.pending--
	}
	return r.pending == 0
}

// checkRequests returns the read requests that validate a read set, one for each range.
func (t *Transactions) checkRequests(c *twophase.Check) (requests []wire.ReadRequest) {
	index := make(map[base.RangeID]int) // maps each range to the index of its request in `requests`
	for _, left := range c.Reads {
		for {
			piece, id, more := t.firstPiece(left)
			i, ok := index[id]
			if !ok || id == 0 { // pieces without a route may lie in different ranges
				i = len(requests)
				index[id] = i
				requests = append(requests, wire.ReadRequest{At: c.At})
			}
			now, then := c.Queries(piece)
			requests[i].Reads = append(requests[i].Reads,
				wire.Read{Span: now.Span, Options: now.Range}, wire.Read{Span: then.Span, Options: then.Range})
			if !more {
				break
			}
			left.Start = piece.End
		}
	}
	return requests
}

// firstPiece returns the piece of a span that lies in its first range, and whether more follows.
func (t *Transactions) firstPiece(span base.Span) (piece base.Span, id base.RangeID, more bool) {
	rt, ok := t.router.CachedRoute(span.Start)
	switch {
	case !ok:
		return span, 0, false // the span becomes one read, which fails if it crosses ranges
	case rt.Desc.Span.Contains(span):
		return span, rt.Desc.Range, false
	}
	return base.Span{Start: span.Start, End: rt.Desc.Span.End}, rt.Desc.Range, true
}

// verifyReply examines the reply to one of the reads that checkRequests built. It returns a
// Conflict error if any span in the transaction's read set has changed.
func verifyReply(c *twophase.Check, reply wire.ReadReply) error {
	for i := 0; i < len(reply.Results); i += 2 {
		if err := c.Verify(reply.Results[i]); err != nil {
			return err
		}
	}
	return nil
}
