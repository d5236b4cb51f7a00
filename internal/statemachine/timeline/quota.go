package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/fault"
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
	if err != nil {
		return err
	}
	a.quota.dead = a.meta.jobBytes(groups)
	return nil
}

// growth returns how many bytes the event e adds to the partition. If e replaces a pending event,
// the size of the old event is subtracted. `taken` is the deduplication entry for e's message ID.
func (a *publisher) growth(e *NewEvent, taken *takenID) (int64, error) {
	n := int64(e.Contents())
	replacesPending := e.Replace && !taken.replaced && taken.now.DueMS > a.clockMS
	if !a.rules.creditReplaced || !replacesPending {
		return n, nil
	}
	value, _, err := a.v.Get(a.p.eventKey(taken.now))
	return n - int64(len(value)), err
}

// reserve counts a validated event against the quota before the event is written. The quota checks
// for the following events then include it.
func (a *publisher) reserve(j *evaluation) {
	a.quota.reserved += j.growth
	if j.taken.freeMS != 0 {
		j.taken.replaced = true
		a.taken[j.name] = j.taken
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
	if growth <= 0 && a.rules.creditReplaced {
		return nil
	}
	if int64(a.meta.Bytes+q.dead)+q.reserved+growth <= int64(q.share) {
		return nil
	}
	return fault.New(fault.QuotaExceeded,
		"quota exceeded: partition %d holds %d bytes of events and dead letters, and its share of the topic's "+
			"quota is %d",
		a.p.id.Partition, a.meta.Bytes+q.dead, q.share).
		WithRemedy("raise quota_bytes, set a retention, purge dead letters, or cancel events")
}
