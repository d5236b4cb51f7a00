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
	var mu sync.Mutex
	left := len(requests)
	for _, req := range requests {
		t.router.BeginReadAt(spans.Detach(ctx), messageTimeout, req, maxLockRetries,
			func(reply wire.ReadReply, err error) {
				if err == nil {
					err = verifyReply(c, req, reply)
				}
				mu.Lock()
				left--
				over := left == 0 || err != nil && left > 0
				if err != nil {
					left = 0 // ignore the remaining responses
				}
				mu.Unlock()
				if over {
					done(twophase.Response{}, err)
				}
			})
	}
}

// checkRequests returns the read requests that validate a read set, one for each range.
func (t *Transactions) checkRequests(c *twophase.Check) (requests []wire.ReadRequest) {
	at := make(map[base.RangeID]int) // maps each range to the index of its request in `requests`
	for _, left := range c.Reads {
		for more := true; more; {
			part, id := left, base.RangeID(0)
			if rt, ok := t.router.CachedRoute(left.Start); ok {
				id = rt.Desc.Range
				if more = !rt.Desc.Span.Contains(left); more {
					part.End, left.Start = rt.Desc.Span.End, rt.Desc.Span.End
				}
			} else {
				more = false // no route is known: send the rest as one read, which fails if it spans ranges
			}
			i, ok := at[id]
			if !ok || id == 0 {
				i, at[id] = len(requests), len(requests)
				requests = append(requests, wire.ReadRequest{At: c.At})
			}
			now, then := c.Queries(part, false)
			requests[i].Reads = append(requests[i].Reads,
				wire.Read{Span: now.Span, Options: now.Range}, wire.Read{Span: then.Span, Options: then.Range})
		}
	}
	return requests
}

// verifyReply examines the reply to one of the reads that checkRequests built. It returns a
// Conflict error if any span in the transaction's read set has changed.
func verifyReply(c *twophase.Check, req wire.ReadRequest, reply wire.ReadReply) error {
	for i := 0; i < len(reply.Results); i += 2 {
		if err := c.Verify(req.Reads[i].Span, reply.Results[i], reply.Results[i+1]); err != nil {
			return err
		}
	}
	return nil
}
