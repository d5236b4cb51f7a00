package timeline

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// checkIntervalMS is how often sweeps check a record that has no outcome. Resets and retention
// drop any number of jobs at once, and leave their records to these checks.
const checkIntervalMS = 24 * 3600 * 1000

// end starts the record's retention. An earlier outcome stays.
func (r *jobRecord) end(outcome JobStatus, nowMS int64) {
	r.outcome = cmp.Or(r.outcome, outcome)
	r.checkMS, r.endedMS = 0, max(nowMS, 1)
}

// endRecord gives a job's record its outcome, if it has none.
func (s *settler) endRecord(pos base.Position, outcome JobStatus) error {
	r, err := s.records().get(pos)
	if r == nil || r.outcome != 0 {
		return err
	}
	return s.setOutcome(r, outcome)
}

// setOutcome leaves the start of the retention to the next sweep, which knows the time. The clock
// of an idle range stands still.
func (s *settler) setOutcome(r *jobRecord, outcome JobStatus) error {
	r.outcome = outcome
	r.checkMS, r.endedMS = max(s.clockMS, 1), 0
	return s.records().put(r)
}

// cancelRecord marks a job's record as cancelled, unless the job had already ended.
func (s *settler) cancelRecord(pos base.Position) error {
	r, err := s.records().get(pos)
	if r == nil {
		return err
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if state.DeliveryState == Acked || err != nil {
		return err
	}
	r.hasResult, r.result = false, nil // A replayed job may still have that of its earlier run.
	return s.setOutcome(r, StatusCancelled)
}

// purgeDeadLetters deletes the dead letters of a job that has succeeded after a replay or a reset.
// A redrive would repeat its steps.
func (s *settler) purgeDeadLetters(pos base.Position) error {
	purger := redriver{settler: *s}
	err := s.p.eachCopy(s.v, &s.g, pos, func(d *DeadLetter) error {
		_, _, err := purger.redriveOrPurge(d.Number, false)
		return err
	})
	s.g = purger.g
	return err
}

// endSettledRecords updates the records of the jobs that a batch has acked or dead-lettered.
func (s *settler) endSettledRecords(b *SettleBatch, outcomes []Outcome) error {
	for i := 0; i < len(outcomes) && s.g.RecordBytes > 0; i++ {
		var pos base.Position
		switch outcomes[i] {
		case Done:
			pos = b.Acks[i]
		case Dead:
			pos = b.Failures[i-len(b.Acks)].Position
		default:
			continue
		}
		r, err := s.records().get(pos)
		switch {
		case r == nil || r.outcome == StatusCancelled:
		case r.outcome != 0: // The record is from before a replay, whose run has written nothing.
			err = s.records().remove(r)
		case outcomes[i] == Done:
			err = cmp.Or(s.endRecord(pos, StatusSucceeded), s.purgeDeadLetters(pos))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// endPurgedRecord ends the record of a job whose dead letter was deleted, unless a replay has
// revived the job.
func (s *settler) endPurgedRecord(pos base.Position) error {
	if s.g.RecordBytes == 0 {
		return nil
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if state.DeliveryState != Acked || err != nil {
		return err
	}
	return s.endRecord(pos, StatusFinished)
}

// mayRun reports whether an event is unfinished or dead in some group, or waits for its first
// group.
func (p *partition) mayRun(r storage.Reader, groups []Group, e *Event) (bool, error) {
	if e.Flags.Withdrawn() {
		return false, nil
	}
	for i := range groups {
		state, err := p.deliveryState(r, &groups[i], e.Position)
		if state.DeliveryState != Acked || err != nil {
			return err == nil, err
		}
	}
	return len(groups) == 0, nil
}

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
		x := s.meta.expiry(s.policy, s.groups, s.clockMS)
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
		if err := cmp.Or(s.v.Delete(bytes.Clone(it.Key())), s.visit(e)); err != nil {
			return err
		}
	}
	for i := range s.groups {
		if g := &s.groups[i]; *g != before[i] {
			err = cmp.Or(err, s.v.Set(s.p.groupKey(g.Group), appendGroup(nil, g)))
		}
	}
	return cmp.Or(err, it.Error())
}

// recordVisitCost is what a record takes from a sweep's budget, in events. It needs several reads
// and writes.
const recordVisitCost = 10

// visit postpones a record's check, starts its retention, or deletes it.
func (s recordSweep) visit(e timeEntry) error {
	s.events -= recordVisitCost
	set, readers := s.signals(), s.groups
	if e.owner != noGroup {
		i := slices.IndexFunc(s.groups, func(g Group) bool { return g.Group == e.owner })
		if i < 0 {
			return nil
		}
		set = recordSet{s.v, s.p, e.owner, &s.groups[i].RecordBytes}
		readers = s.groups[i : i+1]
	}
	r, err := set.get(e.position)
	if r == nil {
		return err
	}
	needed, err := s.needed(e.owner, r, readers)
	switch {
	case err != nil:
		return err
	case needed:
		r.outcome = 0
		r.checkMS, r.endedMS = s.clockMS+checkIntervalMS, 0
	case r.endedMS == 0:
		r.end(StatusFinished, s.clockMS)
	default:
		s.events -= int(r.entries)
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
	if e == nil {
		return false, err
	}
	s.charge(e.Weight())
	return s.p.mayRun(s.v, groups, e)
}

// recordChecks returns the time of the next check of a record.
func (l *sweepProbe) recordChecks() (int64, error) { return l.firstRecordTime(indexByCheck) }

// endedRecords returns when retention can delete the record that ended first.
func (l *sweepProbe) endedRecords() (int64, error) {
	endedMS, err := l.firstRecordTime(indexByEnd)
	switch {
	case endedMS == 0 || l.meta.expiry(l.policy, l.groups, l.clockMS).surplusBytes > 0:
		return endedMS, err
	case l.policy.RetentionMS == 0:
		return 0, nil
	}
	return l.expiryOf(endedMS), nil
}

func (l *sweepProbe) firstRecordTime(index byte) (int64, error) {
	suffix, err := firstUnder(l.r, l.p.jobPrefix(noGroup, index))
	first, _ := decodeTimeEntry(suffix)
	return first.ms, err
}
