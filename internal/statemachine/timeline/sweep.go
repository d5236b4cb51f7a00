package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Sweep is the command that garbage-collects partitions of one range. It deletes expired request
// records, message IDs and dead letters, and applies retention. The work of one command is bounded,
// so a large cleanup takes several commands.
type Sweep struct {
	Partitions []base.PartitionID
}

// Swept is the result of a Sweep for one partition.
type Swept struct {
	Partition   base.PartitionID
	Freed       Sum    // totals of the events that retention deleted
	DeadLetters uint64 // number of expired dead letters that were deleted
	// Dropped counts the events that were deleted although a group still needed them (see
	// RetentionHard). An event counts once for each such group.
	Dropped   uint64
	Overtaken []base.GroupID // groups that had not finished some events that RetentionHard deleted
	SetAside  []JobAt        // blocked jobs that entered retry lists, so that retention can pass them
	Floor     base.Position  // retention has deleted all events up to here
	More      bool           // the Sweep used up its read budget, so another Sweep may find more work
}

// These constants limit how many records and bytes one Sweep command reads.
const (
	maxSweepEvents = 10_000
	maxSweepBytes  = 8 << 20
)

// ApplySweep applies the cleanup command s, and returns one result for each partition. Every
// error is fatal.
func ApplySweep(env Env, s *Sweep) ([]Swept, error) {
	a := sweeper{editor: newEditor(env), events: maxSweepEvents, bytes: maxSweepBytes}
	out := make([]Swept, len(s.Partitions))
	for i, id := range s.Partitions {
		a.result = &out[i]
		a.result.Partition = id
		if err := a.partition(id); err != nil {
			return nil, fatal(err)
		}
	}
	return out, nil
}

// sweeper holds the state for applying one Sweep.
type sweeper struct {
	editor
	events, bytes int // the remaining read budget
	result        *Swept
}

// budgetSpent reports whether the command has used up its read budget.
func (s *sweeper) budgetSpent() bool { return s.events <= 0 || s.bytes <= 0 }

// charge deducts one record of the given size from the read budget.
func (s *sweeper) charge(size int) {
	s.events--
	s.bytes -= size
}

func (s *sweeper) partition(id base.PartitionID) error {
	if err := s.open(id); err != nil {
		return err
	}
	if s.budgetSpent() {
		s.result.More = true
		return nil
	}
	if err := s.expireDedupRecords(); err != nil {
		return err
	}
	groups, err := s.p.liveGroups(s.v)
	if err != nil {
		return err
	}
	for i := range groups {
		if err := s.expireDeadLetters(&groups[i]); err != nil {
			return err
		}
		if err := s.skipWithdrawn(&groups[i]); err != nil {
			return err
		}
	}
	records := recordSweep{s, groups}
	if err := records.beforeRetention(); err != nil {
		return err
	}
	if err := s.retain(groups); err != nil {
		return err
	}
	if err := records.expire(math.MaxInt64); err != nil {
		return err
	}
	if s.rules.keepJobs {
		if err := s.dropPassedBuckets(groups); err != nil {
			return err
		}
	}
	checkpointMS, err := s.p.nextCheckpointTime(s.v, &s.meta, s.clockMS)
	if err != nil {
		return err
	}
	if checkpointMS != 0 && checkpointMS <= s.clockMS {
		if err := s.writeNextCheckpoint(); err != nil {
			return err
		}
		s.charge(0)
	}
	s.result.Floor = s.meta.Floor
	s.result.More = s.budgetSpent()
	return s.close()
}

// skipWithdrawn advances a consumer group's cursor past cancelled events. This is needed if an
// earlier command stopped moving the cursor early, for example because it had already skipped
// maxSkipped events.
func (s *sweeper) skipWithdrawn(g *Group) error {
	if !s.rules.skipWithdrawn || s.budgetSpent() {
		return nil
	}
	moved, err := s.p.skipWithdrawn(s.Env, g)
	if err != nil {
		return err
	}
	if moved == *g {
		return nil
	}
	s.events -= maxSkipped
	*g = moved
	return s.p.writeGroup(s.v, g)
}
