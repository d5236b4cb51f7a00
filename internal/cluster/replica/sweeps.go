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
	o      *orderer
	at     []int64 // oracle ms of the next look at each partition; 0: none is planned; nil: nothing is planned yet
	next   int64   // no look is planned before; 0: none is
	policy uint64  // version of the topic's policy that the plan is for
	flying bool    // a Sweep is not answered yet
}

const (
	// maxLooks bounds the partitions that one turn looks at, and one Sweep sweeps.
	maxLooks = 64
	// minSweepMS is the least time between two looks at a partition.
	minSweepMS = 1000
	// sweepMS is how long after a change the orderer looks at a partition.
	sweepMS = 60_000
)

// rest says that no Sweep can be ordered now.
func (s *sweeps) rest() bool {
	return s.o.events == nil || s.flying || s.o.splitting() || s.o.r.holds()
}

func (s *sweeps) wake(now clock.Mono) clock.Mono {
	if s.rest() {
		return 0
	}
	return s.o.wakeAt(now, s.next)
}

// work looks at the partitions whose time has come, and orders a Sweep of those that need one. True
// means that there is more to do at once.
func (s *sweeps) work(now clock.Mono) bool {
	if s.rest() {
		return false
	}
	o := s.o
	nowMS, _ := o.oracleTime(now)
	if policy := o.r.state.Policy.Version; s.at == nil || s.policy != policy {
		s.policy, s.next = policy, nowMS+minSweepMS
		s.at = make([]int64, len(o.r.partitions))
		for i := range s.at {
			s.at[i] = s.next
		}
	}
	if s.next == 0 || nowMS < s.next {
		return false
	}
	sweep, err := s.look(nowMS)
	if err != nil {
		o.r.fatal(fmt.Errorf("range %d cannot read its timelines: %w", o.r.id, err))
		return false
	}
	if len(sweep.Partitions) > 0 {
		s.flying = true
		o.order(command.Header{Kind: command.KindSweep, Timed: true}, sweep, 0, func(command.Result, error) {
			s.flying = false
		})
	}
	return s.next != 0 && s.next <= nowMS
}

// look finds partitions to sweep, and plans the next look at all of them.
func (s *sweeps) look(nowMS int64) (*timeline.Sweep, error) {
	r, found, looks := s.o.r, &timeline.Sweep{}, 0
	s.next = 0
	for i, at := range s.at {
		if at != 0 && at <= nowMS && looks < maxLooks {
			looks++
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
	o := s.o
	fx := &o.effects
	nowMS, _ := o.oracleTime(now)
	index := func(p base.PartitionID) int { return int(p.Partition - o.r.partitions[0].Partition) }
	soon := nowMS + sweepMS
	if p := &o.r.state.Policy; p.RetentionBytes > 0 {
		soon = nowMS + minSweepMS
	} else if p.RetentionMS > 0 {
		soon = nowMS + min(sweepMS, max(minSweepMS, p.RetentionMS/16))
	}
	for i := range fx.Published {
		s.plan(index(fx.Published[i].Partition), soon)
	}
	for i := range fx.Groups {
		s.plan(index(fx.Groups[i].Partition), soon)
	}
	for i := range fx.Swept {
		o.r.opts.Observe.Swept(observe.Swept{Bytes: fx.Swept[i].Freed.Bytes, Dropped: fx.Swept[i].Dropped})
		if fx.Swept[i].More {
			s.plan(index(fx.Swept[i].Partition), nowMS)
		}
	}
}
