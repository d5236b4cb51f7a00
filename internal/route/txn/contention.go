package txn

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// reserveAfter is how many conflicts a transaction suffers before this node reserves its keys.
	// The reservation makes other writers wait. This constant applies to transactions that the node
	// evaluates itself. The Go client uses the same number for the transactions that it runs.
	reserveAfter = 2
	// firstPause is the initial delay between retries. The delay grows exponentially, up to
	// maxPause.
	firstPause = 2 * time.Millisecond
)

// contend runs a transaction on this node, and retries it after conflicts until ctx ends. It
// returns the error of the last attempt. The callback `attempt` runs the transaction once. After a
// conflict, the callback must return retry = true and the spans that it read or wrote.
//
// If other writers change the keys during every attempt, optimistic retries never succeed. After
// repeated conflicts, contend therefore reserves the keys, which blocks those writers. The
// reservation belongs to the request ID `id`, so the callback must commit its writes with the same
// ID.
func (t *Transactions) contend(
	ctx context.Context, r Ranges, id base.RequestID, attempt func() (touched []base.Span, retry bool, err error),
) error {
	reservation := &Reservation{First: id, Request: id}
	mustRelease := false
	pause := firstPause
	var lastErr error
	for failures := 1; ; failures++ {
		touched, retry, err := attempt()
		lastErr = err
		if !retry {
			break
		}
		// Attempts can take different branches, so the reservation covers the keys of them all.
		reservation = &Reservation{First: id, Request: id, Spans: base.Union(append(touched, reservation.Spans...))}
		granted := false
		if failures >= reserveAfter && len(reservation.Spans) > 0 {
			mustRelease = true // even a request that fails may reserve some of the spans
			granted = r.Reserve(ctx, reservation) == nil
		}
		// A reservation blocks other writers and soon expires, so its holder does not pause.
		if !granted && !r.Pause(ctx, pause) {
			break
		}
		pause = backoff.Next(pause, firstPause, maxPause)
	}
	if mustRelease {
		t.releaseInBackground(reservation)
	}
	return lastErr
}

// conflicts reports whether a commit failed only because its snapshot is out of date.
func conflicts(err error) bool {
	kind := fault.KindOf(err)
	return kind == fault.Conflict || kind == fault.Compacted
}

// unresponsive reports whether an error of this kind suggests that its range is down.
func unresponsive(kind fault.Kind) bool { return kind == fault.Deadline || kind == fault.Unavailable }
