package client

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// These headers give one job its own number of attempts, and its expiry. The nodes enforce them.
const (
	headerAttempts = "almanac-attempts"
	headerExpires  = "almanac-expires-ms"
)

// maxJobAttempts is the highest value of headerAttempts.
const maxJobAttempts = 1_000_000

func isLimitHeader(h Header) bool { return h.Name == headerAttempts || h.Name == headerExpires }

// limitHeaders returns the headers for those limits of a job that are set.
func limitHeaders(attempts uint32, expires time.Duration) (headers []Header) {
	if attempts != 0 {
		headers = append(headers, Header{headerAttempts, fmt.Append(nil, attempts)})
	}
	if expires != 0 {
		headers = append(headers, Header{headerExpires, fmt.Append(nil, wire.Millis(expires))})
	}
	return headers
}

// headers returns the headers that the options give to a job. It drops the limits among o.Headers,
// which a handler may have copied from its own job.
func (o *EnqueueOptions) headers() []Header {
	stated := slices.DeleteFunc(slices.Clone(o.Headers), isLimitHeader)
	return append(stated, limitHeaders(o.Attempts, o.Expires)...)
}

// checkLimitLevel refuses the headers of limits while some node might ignore them.
//
// Tx.Publish does not call it, because one row would then stop the outbox's relay.
func (c *Client) checkLimitLevel(ctx context.Context, headers []Header) *Error {
	i := slices.IndexFunc(headers, isLimitHeader)
	if i < 0 {
		return nil
	}
	feature := "the option Expires (the header " + headerExpires + ")"
	if headers[i].Name == headerAttempts {
		feature = "the option Attempts of a job (the header " + headerAttempts + ")"
	}
	return c.pool.RequireLevel(ctx, transport.JobControlLevel, feature)
}

// ownAttempts returns the number of attempts that the job states, or 0 if it has no valid one.
func (e *Event) ownAttempts() uint32 {
	value := headerValue(e.Headers, headerAttempts)
	if value == "" {
		return 0 // A failed parse would allocate.
	}
	n, err := strconv.ParseUint(value, 10, 32)
	if err != nil || n > maxJobAttempts {
		return 0
	}
	return uint32(n)
}

// expired reports whether the event has waited in this process for too long to start.
func (e *Event) expired() bool { return e.expiresIn != 0 && time.Since(e.ReceivedAt) >= e.expiresIn }
