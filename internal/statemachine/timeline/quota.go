package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// quota is a partition's share of its topic's quota.
type quota struct {
	share    uint64 // in bytes; 0: there is none
	dead     uint64 // bytes of the dead letters
	reserved int64  // by which the events of a part that were judged and are not published yet make the partition larger
}

func (a *publisher) openQuota() error {
	a.quota = quota{share: min(a.policy.Share(a.policy.QuotaBytes), math.MaxInt64)}
	if a.quota.share == 0 {
		return nil
	}
	groups, err := a.p.liveGroups(a.v)
	a.quota.dead = deadBytes(groups)
	return err
}

// growth returns by how many bytes an event makes the partition larger. taken is the entry of its
// id: the event that it replaces goes first.
func (a *publisher) growth(e *NewEvent, taken *takenID) (int64, error) {
	n := int64(e.Contents())
	if a.old || taken.replaced || taken.now.DueMS <= a.clockMS {
		return n, nil
	}
	value, _, err := a.v.Get(a.p.eventKey(taken.now))
	return n - int64(len(value)), err
}

// reserve notes an event that was judged and will be published, so that those behind it are judged
// rightly.
func (a *publisher) reserve(e *NewEvent, j *evaluation) {
	a.quota.reserved += j.growth
	if j.taken.freeMS != 0 {
		j.taken.replaced = true
		a.taken[e.MessageID] = j.taken
	}
}

// overQuota says why the partition has no room for an event that makes it larger by so many bytes;
// nil if it has.
func (a *publisher) overQuota(growth int64) *fault.Error {
	q := &a.quota
	if growth <= 0 && !a.old || int64(a.meta.Bytes+q.dead)+q.reserved+growth <= int64(q.share) {
		return nil
	}
	return fault.New(fault.QuotaExceeded,
		"partition %d has %d bytes of events and dead letters, and its share of the topic's quota is %d",
		a.p.id.Partition, a.meta.Bytes+q.dead, q.share).
		WithRemedy("raise quota_bytes, set a retention, purge dead letters, or cancel events")
}

// Forecast says what a publish will change, before it is ordered. So events use up a topic's rate
// only if it takes them, and not if it refuses them or has them already. The forecast goes by what
// is applied by now.
type Forecast struct{ a publisher }

// readOnly is the view of those who only want to know what a command would do. What they write is
// lost.
type readOnly struct{ storage.Reader }

func (readOnly) Set(_, _ []byte) error { return nil }

func (readOnly) Delete([]byte) error { return nil }

func (readOnly) DeleteRange(_, _ []byte) error { return nil }

// NewForecast returns the forecast for a batch. clock is the range's clock.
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

// Known says whether an earlier try of a part was applied.
func (f *Forecast) Known(part *Part) (ok bool, err error) {
	if part.Request != (base.RequestID{}) {
		_, ok, err = f.a.v.Get(f.a.p.requestKey(part))
	}
	return ok, err
}

// Accepts returns how many of some events the partition will take, and their bytes. The events are
// one, or those of an atomic part. One whose key should have another last event counts, because
// that one may be under way.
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

// Pass says that these events will be in the command, so their ids are taken for those behind them.
func (f *Forecast) Pass(events []NewEvent) {
	for i := range events {
		if e := &events[i]; e.MessageID != "" {
			f.a.take(e.MessageID, max(dueMS(f.a.clockMS, e), f.a.clockMS+f.a.policy.Window()), located{})
		}
	}
}

// RateLimited is the error of events that come faster than a topic's limit allows.
func RateLimited(retryAfterMS int64) *fault.Error {
	f := fault.New(fault.RateLimited, "the topic gets more events than its limit allows").
		WithRemedy("try again after %d ms, or raise rate_events or rate_bytes", retryAfterMS)
	f.RetryAfterMS = retryAfterMS
	return f
}
