package txn

import (
	"context"
	"time"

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
	reservation, reserved := &Reservation{First: id, Request: id}, false
	for failures, pause := 1, firstPause; ; failures, pause = failures+1, min(2*pause, maxPause) {
		touched, retry, err := attempt()
		if retry {
			reservation = &Reservation{First: id, Request: id, Spans: base.Union(append(touched, reservation.Spans...))}
			reserve := failures >= reserveAfter && len(reservation.Spans) > 0
			reserved = reserved || reserve
			if reserve && r.Reserve(ctx, reservation) == nil || r.Pause(ctx, pause) {
				continue
			}
		}
		if reserved { // release the reserved keys; if this request is lost, the reservations expire anyway
			t.beginReservation(context.Background(), messageTimeout, reservation, true, func(error) {})
		}
		return err
	}
}

// conflicts reports whether a commit failed only because its snapshot is out of date.
func conflicts(err error) bool {
	kind := fault.KindOf(err)
	return kind == fault.Conflict || kind == fault.Compacted
}
