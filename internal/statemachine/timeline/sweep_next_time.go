package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// NextSweep returns the time at which a partition next needs a Sweep, in Unix milliseconds. Sweep
// is the command that deletes expired data. The result is 0 if no Sweep is needed until the
// partition changes. `level` is the range's feature level.
func NextSweep(
	r storage.Reader, id base.PartitionID, level uint32, policy *base.TopicPolicy, clockMS int64, lead base.Lead,
) (atMS int64, err error) {
	l := sweepProbe{r: r, p: newPartition(id), rules: rulesAt(level), policy: policy, clockMS: clockMS, lead: lead}
	var ok bool
	l.meta, ok, err = l.p.readMeta(r)
	if err != nil {
		return 0, err
	}
	if !ok {
		return 0, nil
	}
	l.groups, err = l.p.liveGroups(r)
	if err != nil {
		return 0, err
	}
	for _, nextTime := range []func() (int64, error){
		l.requests, l.ids, l.deadLetters, l.cancelled, l.events, l.checkpoint, l.recordChecks, l.endedRecords,
		l.blockedCursors,
	} {
		ms, err := nextTime()
		if err != nil {
			return 0, err
		}
		atMS = earliest(atMS, ms)
	}
	return atMS, nil
}

// sweepProbe helps NextSweep to decide when a partition next needs cleanup. Each method checks one
// kind of cleanup. It returns the earliest time at which that cleanup can run, in Unix
// milliseconds, or 0 if there is nothing to clean up.
type sweepProbe struct {
	r       storage.Reader
	p       *partition
	rules   rules
	policy  *base.TopicPolicy
	clockMS int64
	lead    base.Lead
	meta    Stats
	groups  []Group
}

// requests returns the next time at which records for deduplicating publish requests expire.
func (l *sweepProbe) requests() (int64, error) { return l.p.oldRequests(l.r) }

// ids returns the next time at which a whole bucket of reserved message IDs expires, rounded up to
// a whole minute.
func (l *sweepProbe) ids() (atMS int64, err error) {
	neededMS := int64(math.MaxInt64)
	if l.rules.keepJobs {
		neededMS, err = l.p.firstUnpassed(l.r, l.groups, l.clockMS)
		if err != nil {
			return 0, err
		}
	}
	err = l.p.eachBucket(l.r, func(first bucket) (bucket, error) {
		end := l.lead.Expiry(first.endMS()-l.policy.Window(), l.policy.Window())
		end = (end + minuteMS - 1) / minuteMS * minuteMS
		// Below WaitingLevel, a sweep ignores the levels that only a restored backup has filled.
		swept := l.rules.keepJobs || l.meta.Buckets.has(first) || l.meta.Buckets.has(first.next())
		if swept && first.endMS() <= neededMS && (atMS == 0 || end < atMS) {
			atMS = end
		}
		return first.nextLevel(), nil
	})
	return atMS, err
}

// cancelled checks whether some consumer group's cursor is waiting at an event that will never be
// delivered. Such an event was either cancelled, or skipped because its guard (delivery condition)
// was false. A Sweep can move the cursor past that event immediately, so the result is then the
// current time. Otherwise the result is 0.
func (l *sweepProbe) cancelled() (atMS int64, err error) {
	if !l.rules.skipWithdrawn {
		return 0, nil
	}
	for i := range l.groups {
		waits, err := l.withdrawnAfter(l.groups[i].Cursor)
		if err != nil {
			return 0, err
		}
		if waits {
			return l.clockMS, nil
		}
	}
	return 0, nil
}

// withdrawnAfter reports whether the first due event after a cursor is withdrawn.
func (l *sweepProbe) withdrawnAfter(cursor base.Position) (withdrawn bool, err error) {
	next, err := l.p.events(l.r, cursor, endOf(l.clockMS))
	if err != nil {
		return false, err
	}
	defer closeInto(&err, next)
	if !next.ok {
		return false, nil
	}
	return next.withdrawn()
}

// maxSweepDelayMS is how long the deletion of an expired event can be delayed, so that several
// events are deleted together.
const maxSweepDelayMS = 10_000

// events returns the time at which retention can delete the partition's oldest event. If the event
// expires because of its age, a short delay is added, so that one Sweep can delete several events.
// If retention must wait for a consumer group that still needs the event, the time is not known
// yet, and the result is 0.
func (l *sweepProbe) events() (atMS int64, err error) {
	x := l.meta.expiry(l.policy, l.groups, l.clockMS)
	if l.meta.Events == 0 || (l.policy.RetentionMS == 0 && x.surplusBytes == 0) {
		return 0, nil
	}
	first, err := l.p.events(l.r, l.meta.Floor, endOf(math.MaxInt64))
	if err != nil {
		return 0, err
	}
	pos := first.at
	if err := first.Close(); err != nil {
		return 0, err
	}
	if !l.policy.RetentionHard && pos.DueMS <= l.clockMS {
		unneeded := lowestCursor(l.groups, l.clockMS)
		if !l.rules.keepJobs {
			unneeded, err = l.p.unneeded(l.r, &l.meta, l.groups, l.clockMS)
			if err != nil {
				return 0, err
			}
		}
		if unneeded.Compare(pos) < 0 {
			return 0, nil
		}
	}
	if x.surplusBytes > 0 {
		return pos.DueMS, nil
	}
	return l.expiryOf(pos.DueMS), nil
}

// expiryOf returns when to sweep something whose retention began at the given time.
func (l *sweepProbe) expiryOf(ms int64) int64 {
	return l.lead.Expiry(ms, l.policy.RetentionMS) + min(l.policy.RetentionMS/16, maxSweepDelayMS)
}

// checkpoint returns the time at which a Sweep should write the partition's next checkpoint. A
// checkpoint stores a running total of events, which speeds up counting.
func (l *sweepProbe) checkpoint() (int64, error) {
	return l.p.nextCheckpointTime(l.r, &l.meta, l.clockMS)
}
