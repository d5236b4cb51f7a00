package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// NextSweep returns the earliest time at which a Sweep (the command that deletes expired data) will
// have work to do in a partition, in Unix milliseconds. It returns 0 if no Sweep is needed until
// the partition changes. The argument level is the range's feature level.
func NextSweep(
	r storage.Reader, id base.PartitionID, level uint32, policy *base.TopicPolicy, clockMS int64,
) (atMS int64, err error) {
	l := sweepProbe{r: r, p: newPartition(id), old: level < Level, policy: policy, clockMS: clockMS}
	ok := false
	if l.meta, ok, err = l.p.readMeta(r); !ok || err != nil {
		return 0, err
	}
	if l.groups, err = l.p.liveGroups(r); err != nil {
		return 0, err
	}
	for _, old := range []func() (int64, error){l.requests, l.ids, l.deadLetters, l.cancelled, l.events, l.checkpoint} {
		ms, err := old()
		if err != nil {
			return 0, err
		}
		if ms != 0 && (atMS == 0 || ms < atMS) {
			atMS = ms
		}
	}
	return atMS, nil
}

// sweepProbe inspects a partition for NextSweep. Each method returns the earliest time at which one
// kind of cleanup is possible, in Unix milliseconds, or 0 if there is none to do.
type sweepProbe struct {
	r       storage.Reader
	p       *partition
	old     bool // the range's feature level is below Level
	policy  *base.TopicPolicy
	clockMS int64
	meta    Stats
	groups  []Group
}

// requests returns the time at which the oldest request deduplication records expire.
func (l *sweepProbe) requests() (int64, error) { return l.p.oldRequests(l.r) }

// ids returns the time at which the oldest bucket of message ID deduplication entries expires,
// rounded up to a whole minute.
func (l *sweepProbe) ids() (atMS int64, err error) {
	err = l.meta.Buckets.each(func(level uint8) error {
		suffix, err := firstUnder(l.r, append(l.p.prefix(keys.FamilyMessageID), level))
		if suffix == nil || err != nil {
			return err
		}
		number, _, err := keys.DecodeOrdered(suffix)
		end := int64(number+1) * (shortestBucketMS << level)
		if end = (end + minuteMS - 1) / minuteMS * minuteMS; atMS == 0 || end < atMS {
			atMS = end
		}
		return err
	})
	return atMS, err
}

// deadLetters returns the earliest expiry time of any group's dead letters.
func (l *sweepProbe) deadLetters() (atMS int64, err error) {
	for i := range l.groups {
		g := &l.groups[i]
		if g.Policy.DeadRetentionMS == 0 || g.Dead == 0 {
			continue
		}
		err := l.p.scanDeadLetters(l.r, g.Group, 0, func(number uint64, value []byte) (bool, error) {
			d, err := decodeDead(l.p.id, number, value)
			if end := d.DiedMS + g.Policy.DeadRetentionMS; atMS == 0 || end < atMS {
				atMS = end
			}
			return false, err
		})
		if err != nil {
			return 0, err
		}
	}
	return atMS, nil
}

// cancelled returns the current time if a Sweep can advance some consumer group's cursor right now,
// and 0 otherwise. A Sweep can do so if the group's next event will never be delivered, because it
// was cancelled or its guard (its condition on keys) was false.
func (l *sweepProbe) cancelled() (atMS int64, err error) {
	for i := 0; i < len(l.groups) && !l.old; i++ {
		next, err := l.p.events(l.r, l.groups[i].Cursor, endOf(l.clockMS))
		if err != nil {
			return 0, err
		}
		skip := false
		if next.ok {
			skip, err = next.withdrawn()
		}
		if closed := next.Close(); err == nil {
			err = closed
		}
		if skip || err != nil {
			return l.clockMS, err
		}
	}
	return 0, nil
}

// maxSweepDelayMS is the longest time for which retention delays deleting an expired event in order
// to batch it with later ones.
const maxSweepDelayMS = 10_000

// events returns the time at which the retention policy can delete the partition's oldest event. If
// the event expires by age, the result includes a short delay, so that one Sweep deletes several
// events. The result is 0 if a consumer group still needs the event, because the time then depends
// on the group's progress.
func (l *sweepProbe) events() (atMS int64, err error) {
	x := l.meta.expiry(l.policy, l.groups, l.clockMS)
	if l.meta.Events == 0 || l.policy.RetentionMS == 0 && x.surplusBytes == 0 {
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
		if unneeded, err := l.p.unneeded(l.r, &l.meta, l.groups, l.clockMS); err != nil || unneeded.Compare(pos) < 0 {
			return 0, err
		}
	}
	if x.surplusBytes > 0 {
		return pos.DueMS, nil
	}
	return pos.DueMS + l.policy.RetentionMS + min(l.policy.RetentionMS/16, maxSweepDelayMS), nil
}

// checkpoint returns the time at which a Sweep should write the next count checkpoint, a record
// that speeds up counting events.
func (l *sweepProbe) checkpoint() (int64, error) {
	return l.p.nextCheckpointTime(l.r, &l.meta, l.clockMS)
}
