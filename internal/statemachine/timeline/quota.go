package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// quota is a partition's share of its topic's quota.
type quota struct {
	share    uint64 // the limit in bytes; 0 means no quota
	dead     uint64 // bytes used by dead letters, kept events and the records of jobs
	reserved int64  // bytes reserved for events that are validated but not written yet
}

func (a *publisher) openQuota() error {
	a.quota = quota{share: min(a.policy.Share(a.policy.QuotaBytes), math.MaxInt64)}
	if a.quota.share == 0 {
		return nil
	}
	groups, err := a.p.liveGroups(a.v)
	a.quota.dead = a.meta.jobBytes(groups)
	return err
}

// growth returns how many bytes the event e adds to the partition. If e replaces a pending event,
// the size of the old event is subtracted. `taken` is the deduplication entry for e's message ID.
func (a *publisher) growth(e *NewEvent, taken *takenID) (int64, error) {
	n := int64(e.Contents())
	if a.old || taken.replaced || taken.now.DueMS <= a.clockMS {
		return n, nil
	}
	value, _, err := a.v.Get(a.p.eventKey(taken.now))
	return n - int64(len(value)), err
}

// reserve counts a validated event against the quota before the event is written. The quota checks
// for the following events then include it.
func (a *publisher) reserve(e *NewEvent, j *evaluation) {
	a.quota.reserved += j.growth
	if j.taken.freeMS != 0 {
		j.taken.replaced = true
		a.taken[e.MessageID] = j.taken
	}
}

// admit reserves quota for a change that adds `growth` bytes to the partition, or returns the
// rejection. The caller must have called openQuota.
func (a *publisher) admit(growth int64) *fault.Error {
	if f := a.overQuota(growth); f != nil {
		return f
	}
	a.quota.reserved += growth
	return nil
}

// checkGrowth checks the quota for a command that makes a single change. Every error other than
// fault.QuotaExceeded is fatal.
func (a *publisher) checkGrowth(growth int64) error {
	if err := a.openQuota(); err != nil {
		return fatal(err)
	}
	if f := a.overQuota(growth); f != nil {
		return f
	}
	return nil
}

// overQuota checks whether the partition has room for `growth` more bytes within its share of the
// topic's quota. If not, it returns a fault.QuotaExceeded error. Every request that adds or
// enlarges events must pass this check.
func (a *publisher) overQuota(growth int64) *fault.Error {
	q := &a.quota
	if q.share == 0 {
		return nil
	}
	if growth <= 0 && !a.old || int64(a.meta.Bytes+q.dead)+q.reserved+growth <= int64(q.share) {
		return nil
	}
	return fault.New(fault.QuotaExceeded,
		"quota exceeded: partition %d holds %d bytes of events and dead letters, and its share of the topic's "+
			"quota is %d",
		a.p.id.Partition, a.meta.Bytes+q.dead, q.share).
		WithRemedy("raise quota_bytes, set a retention, purge dead letters, or cancel events")
}

// Forecast is a dry run of a publish, which the leader makes before it proposes the command. The
// dry run finds duplicates and invalid events, so that the leader does not count them against the
// topic's rate limit. A Forecast does not see commands that have not been applied yet.
type Forecast struct{ a publisher }

// readOnly is a storage view for dry runs. It discards all writes.
type readOnly struct{ storage.Reader }

func (readOnly) Set(_, _ []byte) error { return nil }

func (readOnly) Delete([]byte) error { return nil }

func (readOnly) DeleteRange(_, _ []byte) error { return nil }

// NewForecast prepares a dry run that publishes the batch b. `clock` is the range's replicated
// current time.
func NewForecast(r storage.Reader, clock base.Timestamp, policy *base.TopicPolicy, b *Batch) (*Forecast, error) {
	f := &Forecast{publisher{editor: editor{v: readOnly{r}, policy: policy, clockMS: clock.Millis()}}}
	err := f.a.open(b.Partition)
	if err == nil {
		err = f.a.findTaken(b.Events)
	}
	if err == nil {
		err = f.a.openQuota()
	}
	return f, err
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
		if err != nil || j.result.Outcome == OutcomeRejected {
			return 0, 0, err
		}
		if j.result.Outcome != OutcomeDuplicate {
			n, bytes = n+1, bytes+events[i].Contents()
		}
	}
	return n, bytes, nil
}

// Pass tells the forecast that the given events will be included in the command. The forecast then
// treats later events with the same message IDs as duplicates.
func (f *Forecast) Pass(events []NewEvent) {
	for i := range events {
		if e := &events[i]; e.MessageID != "" {
			f.a.take(e.MessageID, max(dueMS(f.a.clockMS, e), f.a.clockMS+f.a.policy.Window()), located{})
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
