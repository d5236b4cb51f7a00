package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// sweeps schedules the leader's retention checks (E10). A check looks for expired data in one
// partition. If it finds any, the leader proposes a Sweep command to delete that data. An idle
// partition is not polled: its next check is scheduled for when more of its data expires.
type sweeps struct {
	leader *leaderState
	// at[i] is when partition i gets its next retention check, or 0 if no check is scheduled. The
	// times are Unix milliseconds from the timestamp oracle. The slice is nil until checks are
	// first scheduled.
	at       []int64
	nextMS   int64  // no check is scheduled before this time; 0 if none is scheduled
	policy   uint64 // version of the topic policy that the schedule is based on
	inFlight bool   // a Sweep command is in flight
}

const (
	// maxPartitionsPerSweep is how many partitions the leader checks for expired data at a time.
	// One Sweep command, which deletes such data, therefore lists at most this many partitions.
	maxPartitionsPerSweep = 64
	// minSweepMS is the minimum interval between two retention checks of a partition.
	minSweepMS = 1000
	// sweepDelayMS is the longest delay between a change to a partition and the partition's next
	// retention check.
	sweepDelayMS = 60_000
	// leadCheckMS is the longest interval between retention checks while the range has a lead,
	// because the end of that lead can make data expire.
	leadCheckMS = 600_000
)

// next implements duty.
func (s *sweeps) next(now clock.Mono) clock.Mono {
	if s.inFlight {
		return 0
	}
	return s.leader.wakeAt(now, s.nextMS)
}

// run implements duty. It runs the retention checks that are due, and proposes a Sweep command for
// the partitions that have data to remove.
func (s *sweeps) run(now clock.Mono) {
	if s.inFlight || s.leader.paused() {
		return
	}
	l := s.leader
	nowMS, _ := l.oracleTime(now)
	if policy := l.r.state.Policy.Version; s.at == nil || s.policy != policy {
		s.policy, s.nextMS = policy, nowMS+minSweepMS
		s.at = make([]int64, len(l.r.partitions))
		for i := range s.at {
			s.at[i] = s.nextMS
		}
	}
	if s.nextMS == 0 || nowMS < s.nextMS {
		return
	}
	if l.leadUnrecordable(nowMS) {
		s.nextMS = nowMS + minSweepMS
		return
	}
	sweep, err := s.checkPartitions(nowMS)
	if err != nil {
		l.failTimelineRead(err)
		return
	}
	if len(sweep.Partitions) > 0 {
		s.inFlight = true
		l.proposeInternal(command.Header{Kind: command.KindSweep, Timed: true}, sweep, 0, func(command.Result, error) {
			s.inFlight = false
		})
	}
}

// checkPartitions looks for expired data in each partition whose retention check is due, and
// schedules the partition's next check. It returns a Sweep command that lists the partitions with
// data to delete.
func (s *sweeps) checkPartitions(nowMS int64) (*timeline.Sweep, error) {
	r, found, checked := s.leader.r, &timeline.Sweep{}, 0
	lead := s.leader.remainingLead(nowMS)
	s.nextMS = 0
	for i, at := range s.at {
		if at != 0 && at <= nowMS && checked < maxPartitionsPerSweep {
			checked++
			id := r.partitions[i]
			next, err := timeline.NextSweep(r.opts.Engine, id, r.state.FeatureLevel, &r.state.Policy, nowMS, lead)
			if err != nil {
				return nil, err
			}
			if next != 0 && next <= nowMS {
				found.Partitions = append(found.Partitions, id)
			}
			if lead.MS != 0 {
				next = min(next, nowMS+leadCheckMS)
			}
			if at = next; at != 0 {
				at = max(at, nowMS+minSweepMS)
			}
			s.at[i] = at
		}
		s.nextMS = earlier(s.nextMS, at)
	}
	return found, nil
}

// plan schedules a retention check of partition i for the time atMS. If an earlier check is already
// scheduled, that one stays.
func (s *sweeps) plan(i int, atMS int64) {
	s.at[i], s.nextMS = earlier(s.at[i], atMS), earlier(s.nextMS, atMS)
}

// applied implements duty. It schedules a retention check for each changed partition. If a Sweep
// command could not delete all expired data in a partition, that one is checked again immediately.
func (s *sweeps) applied(now clock.Mono, fx *command.Effects) {
	if s.at == nil {
		return
	}
	l := s.leader
	nowMS, _ := l.oracleTime(now)
	index := func(p base.PartitionID) int { return int(p.Partition - l.r.partitions[0].Partition) }
	soon := nowMS + sweepDelayMS
	if p := &l.r.state.Policy; p.RetentionBytes > 0 {
		soon = nowMS + minSweepMS
	} else if p.RetentionMS > 0 {
		soon = nowMS + min(sweepDelayMS, max(minSweepMS, p.RetentionMS/16))
	}
	for i := range fx.Published {
		s.plan(index(fx.Published[i].Partition), soon)
	}
	for i := range fx.Groups {
		s.plan(index(fx.Groups[i].Partition), soon)
	}
	for _, p := range fx.Recorded {
		s.plan(index(p), soon)
	}
	for i := range fx.Schedules {
		s.plan(index(fx.Schedules[i].Partition), soon)
	}
	for i := range fx.Swept {
		l.r.opts.Observe.Swept(observe.Swept{Bytes: fx.Swept[i].Freed.Bytes, Dropped: fx.Swept[i].Dropped})
		if fx.Swept[i].More {
			s.plan(index(fx.Swept[i].Partition), nowMS)
		}
	}
}
