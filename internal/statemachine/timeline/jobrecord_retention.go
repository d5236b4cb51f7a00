package timeline

import (
	"bytes"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// checkIntervalMS is how often sweeps check a record that has no outcome. Resets and retention
// drop any number of jobs at once, and leave their records to these checks.
const checkIntervalMS = 24 * 3600 * 1000

// recordSweep checks and deletes the records of one partition.
type recordSweep struct {
	*sweeper
	groups []Group
}

// beforeRetention does all the work that does not depend on the retention of events. If the
// partition is too large, it deletes the records that are older than every event.
func (s recordSweep) beforeRetention() error {
	if err := s.walk(indexByCheck, func(ms int64) bool { return ms <= s.clockMS }); err != nil {
		return err
	}
	first, err := s.p.events(s.v, s.meta.Floor, endOf(math.MaxInt64))
	if err != nil {
		return err
	}
	if err := first.Close(); err != nil {
		return err
	}
	return s.expire(first.at.DueMS)
}

// expire deletes the records that exceed the topic's retention by age. While the partition is too
// large, it also deletes those that ended before the given time.
func (s recordSweep) expire(evictBeforeMS int64) error {
	return s.walk(indexByEnd, func(ms int64) bool {
		x := s.expiry(s.groups)
		return ms <= x.beforeMS || (x.surplusBytes > 0 && ms < evictBeforeMS)
	})
}

// walk visits the records of an index by time, for as long as they are due and the budget lasts.
func (s recordSweep) walk(index byte, due func(ms int64) bool) (err error) {
	before := slices.Clone(s.groups)
	prefix := bytes.Clone(s.p.jobPrefix(noGroup, index))
	it, err := s.v.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok && !s.budgetSpent(); ok = it.Next() {
		e, valid := decodeTimeEntry(it.Key()[len(prefix):])
		if !valid {
			return fault.New(fault.Corrupt, "key %x of partition %v is not in an index of records", it.Key(), s.p.id)
		}
		if !due(e.ms) {
			break
		}
		// The key outlives its record if the group was deleted.
		if err := s.v.Delete(bytes.Clone(it.Key())); err != nil {
			return err
		}
		if err := s.visit(e); err != nil {
			return err
		}
	}
	for i := range s.groups {
		if g := &s.groups[i]; *g != before[i] {
			if err := s.p.writeGroup(s.v, g); err != nil {
				return err
			}
		}
	}
	return it.Error()
}

// recordVisitCost is what a record takes from a sweep's budget, in events. It needs several reads
// and writes.
const recordVisitCost = 10

// visit postpones a record's check, starts its retention, or deletes it.
func (s recordSweep) visit(e timeEntry) error {
	s.events -= recordVisitCost
	set := s.signals()
	readers := s.groups
	if e.owner != noGroup {
		i := slices.IndexFunc(s.groups, func(g Group) bool { return g.Group == e.owner })
		if i < 0 {
			return nil
		}
		set = s.p.recordsOf(s.v, &s.groups[i])
		readers = s.groups[i : i+1]
	}
	r, err := set.get(e.position)
	if err != nil {
		return err
	}
	if r == nil {
		return nil
	}
	needed, err := s.needed(e.owner, r, readers)
	if err != nil {
		return err
	}
	switch {
	case needed:
		r.outcome = 0
		r.checkMS = s.clockMS + checkIntervalMS
		r.endedMS = 0
	case r.endedMS == 0:
		r.end(StatusFinished, s.clockMS)
	default:
		s.events -= int(r.entries) + int(min(r.attempts.failed, MaxFailedAttempts))
		s.charge(int(r.size()))
		return set.remove(r)
	}
	return set.put(r)
}

// needed reports whether one of the groups may still read a record's entries. A job that is
// replayed after its end reads its signals, but not its steps.
func (s recordSweep) needed(owner base.GroupID, r *jobRecord, groups []Group) (bool, error) {
	if owner != noGroup && r.outcome != 0 {
		return false, nil
	}
	e, err := s.p.findEvent(s.v, s.clockMS, &Ref{Position: r.position})
	if err != nil {
		return false, err
	}
	if e == nil {
		return false, nil
	}
	s.charge(e.Weight())
	return s.p.mayRun(s.v, groups, e)
}

// recordChecks returns the time of the next check of a record.
func (l *sweepProbe) recordChecks() (int64, error) { return l.firstRecordTime(indexByCheck) }

// endedRecords returns when retention can delete the record that ended first.
func (l *sweepProbe) endedRecords() (int64, error) {
	endedMS, err := l.firstRecordTime(indexByEnd)
	if err != nil {
		return 0, err
	}
	switch {
	case endedMS == 0 || l.meta.expiry(l.policy, l.groups, l.clockMS).surplusBytes > 0:
		return endedMS, nil
	case l.policy.RetentionMS == 0:
		return 0, nil
	}
	return l.expiryOf(endedMS), nil
}

func (l *sweepProbe) firstRecordTime(index byte) (int64, error) {
	suffix, err := firstUnder(l.r, l.p.jobPrefix(noGroup, index))
	if err != nil {
		return 0, err
	}
	first, _ := decodeTimeEntry(suffix)
	return first.ms, nil
}
