package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Forecast is a dry run of a publish, which the leader makes before it proposes the command. The
// dry run finds duplicates and invalid events, so that the leader does not count them against the
// topic's rate limit. A Forecast does not see commands that have not been applied yet.
type Forecast struct{ a publisher }

// NewForecast prepares a dry run that publishes the batch b. See NewEnv for the other arguments.
func NewForecast(
	r storage.Reader, clock base.Timestamp, policy *base.TopicPolicy, level uint32, b *Batch,
) (*Forecast, error) {
	env := NewEnv(readOnly{r}, clock, policy, level, false)
	// The forecast may count a replacement that the quota of an old feature level then rejects.
	env.rules.creditReplaced = true
	f := &Forecast{newPublisher(env, 0)}
	if err := f.a.open(b.Partition); err != nil {
		return nil, err
	}
	if err := f.a.findTaken(b.Events); err != nil {
		return nil, err
	}
	if err := f.a.openQuota(); err != nil {
		return nil, err
	}
	return f, nil
}

// Known reports whether `part` is a duplicate: an earlier attempt of the same request has already
// been applied.
func (f *Forecast) Known(part *Part) (ok bool, err error) {
	if part.Request != (base.RequestID{}) {
		_, ok, err = f.a.v.Get(f.a.p.requestKey(part))
	}
	return ok, err
}

// Accepts predicts how many of the events the partition will accept, and their total size. The
// caller must pass either a single event, or events that are published atomically.
//
// Accepts counts an event even if its expect_last condition is false now. The condition could refer
// to an event that is still being published, and could be true by the time the command is applied.
func (f *Forecast) Accepts(events []NewEvent) (n, bytes int, err error) {
	for i := range events {
		j, err := f.a.evaluate(&events[i], true)
		if err != nil {
			return 0, 0, err
		}
		if j.result.Outcome == OutcomeRejected {
			return 0, 0, nil
		}
		if j.result.Outcome != OutcomeDuplicate {
			n++
			bytes += events[i].Contents()
		}
	}
	return n, bytes, nil
}

// Pass tells the forecast that the given events will be included in the command. The forecast then
// treats later events with the same message IDs as duplicates.
func (f *Forecast) Pass(events []NewEvent) {
	for i := range events {
		e := &events[i]
		if e.MessageID == "" {
			continue
		}
		freeMS := max(dueMS(f.a.clockMS, e), f.a.clockMS+f.a.policy.Window())
		if freeMS > f.a.clockMS {
			f.a.take(f.a.nameOf(e.MessageID, e.OrderingKey), freeMS, &Event{Headers: e.Headers})
		}
	}
}

// RateLimited returns the error for an event that exceeds its topic's rate limit.
func RateLimited(retryAfterMS int64) *fault.Error {
	f := fault.New(fault.RateLimited, "the topic's publish rate limit is exceeded").
		WithRemedy("retry after %d ms, or raise rate_events or rate_bytes", retryAfterMS)
	f.RetryAfterMS = retryAfterMS
	return f
}
