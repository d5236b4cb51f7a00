package outbox

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wait"
)

// Almanac reports one refusal for each attempt. After maxLargeAttempts, a batch shrinks to
// smallBatchRows, which limits both the number and the cost of its further attempts.
const (
	maxLargeAttempts = 8
	smallBatchRows   = 16
)

// apply commits a batch of at least one of the rows, and returns it with its receipt.
func (l ledger) apply(ctx context.Context, topic string, from head, rows []*row) (batch, *receipt, error) {
	for attempt := 1; ; attempt++ {
		b := newBatch(rows)
		r, err := l.commit(ctx, topic, from, b)
		if err == nil {
			return b, r, nil
		}
		// The refused attempt may have used up the user's rate. Giving up would forget its lesson,
		// and so repeat it forever. A single row makes the next refusals cheap.
		if attempt > 1 && client.ReasonOf(err) == client.ReasonRateLimited && ctx.Err() == nil {
			rows = rows[:1]
			wait.Sleep(ctx, minRetryDelay)
			continue
		}
		rows, err = avoidRejection(rows, b, err)
		if err != nil {
			return batch{}, nil, err
		}
		if attempt >= maxLargeAttempts {
			rows = rows[:min(len(rows), smallBatchRows)]
		}
	}
}

// withinRate returns the rows that a topic's rate limits allow in about a second. A larger
// transaction would pass, and then make all other publishers wait.
func (l ledger) withinRate(ctx context.Context, topic string, rows []*row) []*row {
	if len(rows) <= smallBatchRows {
		return rows
	}
	t, err := l.client.Events.DescribeTopic(ctx, topic)
	if err != nil {
		return rows[:smallBatchRows] // The commit reports a lasting error.
	}
	bytes := 0.0
	for i, r := range rows {
		tooMany := t.RateEvents > 0 && float64(i) >= float64(t.RateEvents)
		tooLarge := t.RateBytes > 0 && bytes >= float64(t.RateBytes)
		if tooMany || tooLarge {
			return rows[:i]
		}
		bytes += float64(r.bytes)
	}
	return rows
}

// avoidRejection returns the rows for the next attempt after the commit of b has failed. It either
// changes one row, or returns fewer rows. If neither can help, it returns the error.
func avoidRejection(rows []*row, b batch, err error) ([]*row, error) {
	e, ok := errors.AsType[*client.Error](err)
	if !ok || len(b.calls) == 0 {
		return nil, err
	}
	if clusterIsAhead(e) && replaceDueTimes(rows) {
		return rows, nil
	}
	reason := e.Reason
	if reason == client.ReasonItemRefused && e.Refused != nil && e.Refused.Call < len(b.calls) {
		refused := b.calls[e.Refused.Call]
		changesEvent := refused.operation == opReschedule || refused.operation == opCancel
		reason = e.Refused.Reason
		missingOrFull := reason == client.ReasonNotFound || reason == client.ReasonTooLarge
		switch {
		case reason == "" && changesEvent:
			refused.result = skipped
			return rows, nil
		case reason == client.ReasonInvalid, refused.operation == opSignal && missingOrFull:
			refused.reject(err)
			return rows, nil
		}
	}
	// The size of the batch can cause these errors, so a row is at fault only if it is alone.
	invalid := reason == client.ReasonInvalid || reason == client.ReasonTooLarge
	fewerMayPass := invalid || reason == client.ReasonQuotaExceeded
	switch {
	case fewerMayPass && len(b.calls) > 1:
		middle := b.calls[len(b.calls)/2]
		return rows[:slices.Index(rows, middle)], nil
	case invalid:
		b.calls[0].reject(err)
		return rows, nil
	}
	return nil, err
}

// clusterIsAhead reports whether Almanac has rejected a due time because its own time is wrong.
// That is the only invalid request that waiting would cure.
func clusterIsAhead(e *client.Error) bool {
	return e.Reason == client.ReasonInvalid && e.RetryAfter > 0
}

// replaceDueTimes gives the rows delays instead of due times, and reports whether any has changed.
func replaceDueTimes(rows []*row) (changed bool) {
	for _, r := range rows {
		if !r.event.Due.IsZero() {
			r.event.Due = time.Time{}
			r.event.Delay = r.dueIn
			changed = true
		}
	}
	return changed
}

// reject fails a row, but first retries it without its seed, which may have exceeded a limit.
func (r *row) reject(err error) {
	if r.seed != "" {
		r.seed = ""
		return
	}
	r.result = failed
	r.failure = describe(err)
}

// describe returns the text of an error with its remedy.
func describe(err error) string {
	if e, ok := errors.AsType[*client.Error](err); ok && e.Remedy != "" {
		return err.Error() + "; " + e.Remedy
	}
	if e, ok := errors.AsType[*fault.Error](err); ok && e.Remedy != "" {
		return err.Error() + "; " + e.Remedy
	}
	return err.Error()
}
