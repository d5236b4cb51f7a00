package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// sweeps are the orderer's plan of when it looks at each partition for what can be removed (E10). A
// partition that does not change is looked at only when something in it becomes old.
type sweeps struct {
	leader   *leaderState
	at       []int64 // oracle ms of the next look at each partition; 0: none is planned; nil: nothing is planned yet
	next     int64   // no look is planned before; 0: none is
	policy   uint64  // version of the topic's policy that the plan is for
	inFlight bool    // a Sweep is not answered yet
}

const (
	// maxPartitionsPerSweep bounds the partitions that one turn looks at, and one Sweep sweeps.
	maxPartitionsPerSweep = 64
	// minSweepMS is the least time between two looks at a partition.
	minSweepMS = 1000
	// sweepDelayMS is how long after a change the orderer looks at a partition.
	sweepDelayMS = 60_000
)

// blocked says that no Sweep can be ordered now.
func (s *sweeps) blocked() bool {
	return s.leader.events == nil || s.inFlight || s.leader.splitting() || s.leader.r.holds()
}

func (s *sweeps) wake(now clock.Mono) clock.Mono {
	if s.blocked() {
		return 0
	}
	return s.leader.wakeAt(now, s.next)
}

// work looks at the partitions whose time has come, and orders a Sweep of those that need one. True
// means that there is more to do at once.
func (s *sweeps) work(now clock.Mono) bool {
	if s.blocked() {
		return false
	}
	l := s.leader
	nowMS, _ := l.oracleTime(now)
	if policy := l.r.state.Policy.Version; s.at == nil || s.policy != policy {
		s.policy, s.next = policy, nowMS+minSweepMS
		s.at = make([]int64, len(l.r.partitions))
		for i := range s.at {
			s.at[i] = s.next
		}
	}
	if s.next == 0 || nowMS < s.next {
		return false
	}
	sweep, err := s.checkPartitions(nowMS)
	if err != nil {
		l.r.fatal(fmt.Errorf("range %d cannot read its timelines: %w", l.r.id, err))
		return false
	}
	if len(sweep.Partitions) > 0 {
		s.inFlight = true
		l.proposeInternal(command.Header{Kind: command.KindSweep, Timed: true}, sweep, 0, func(command.Result, error) {
			s.inFlight = false
		})
	}
	return s.next != 0 && s.next <= nowMS
}

// checkPartitions finds partitions to sweep, and plans the next look at all of them.
func (s *sweeps) checkPartitions(nowMS int64) (*timeline.Sweep, error) {
	r, found, checked := s.leader.r, &timeline.Sweep{}, 0
	s.next = 0
	for i, at := range s.at {
		if at != 0 && at <= nowMS && checked < maxPartitionsPerSweep {
			checked++
			id := r.partitions[i]
			next, err := timeline.NextSweep(r.opts.Engine, id, r.state.FeatureLevel, &r.state.Policy, nowMS)
			if err != nil {
				return nil, err
			}
			if next != 0 && next <= nowMS {
				found.Partitions = append(found.Partitions, id)
			}
			if at = next; at != 0 {
				at = max(at, nowMS+minSweepMS)
			}
			s.at[i] = at
		}
		s.next = earlier(s.next, at)
	}
	return found, nil
}

// plan looks at a partition at some time, or before.
func (s *sweeps) plan(i int, atMS int64) {
	s.at[i], s.next = earlier(s.at[i], atMS), earlier(s.next, atMS)
}

// applied plans looks at the partitions that commands have changed, and goes on where a Sweep left
// something.
func (s *sweeps) applied(now clock.Mono) {
	if s.at == nil {
		return
	}
	l := s.leader
	fx := &l.effects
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
	for i := range fx.Swept {
		l.r.opts.Observe.Swept(observe.Swept{Bytes: fx.Swept[i].Freed.Bytes, Dropped: fx.Swept[i].Dropped})
		if fx.Swept[i].More {
			s.plan(index(fx.Swept[i].Partition), nowMS)
		}
	}
}
