package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Sweep removes what partitions of one range no longer need. One command does only a part of that
// if there is much.
type Sweep struct {
	Partitions []base.PartitionID
	Old        bool // the range is below Level; it is not in the command
}

// Swept says what a Sweep did to a partition.
type Swept struct {
	Partition   base.PartitionID
	Freed       Sum            // events that retention deleted
	DeadLetters uint64         // dead letters that were too old
	Dropped     uint64         // events that retention deleted before a group had settled them, counted for each group
	Overtaken   []base.GroupID // groups with such events
	Floor       base.Position  // retention has deleted all events up to here
	More        bool           // there may be more to sweep at once
}

// These bound the events that one Sweep reads.
const (
	maxSweepEvents = 10_000
	maxSweepBytes  = 8 << 20
)

// ApplySweep carries out s and answers for each partition. clock is the range's clock after this
// command raised it. Every error is fatal.
func ApplySweep(v storage.View, clock base.Timestamp, policy *base.TopicPolicy, s *Sweep) ([]Swept, error) {
	a := sweeper{editor: editor{v: v, policy: policy, clockMS: clock.Millis()}, events: maxSweepEvents, bytes: maxSweepBytes}
	out := make([]Swept, len(s.Partitions))
	a.old = s.Old
	for i, id := range s.Partitions {
		a.result = &out[i]
		a.result.Partition = id
		if err := a.partition(id); err != nil {
			return nil, fatal(err)
		}
	}
	return out, nil
}

// sweeper carries out one Sweep.
type sweeper struct {
	editor
	old           bool // see Sweep
	events, bytes int  // that it may still read
	result        *Swept
}

// budgetSpent says whether the command has read enough.
func (s *sweeper) budgetSpent() bool { return s.events <= 0 || s.bytes <= 0 }

// charge counts a record that was read.
func (s *sweeper) charge(size int) { s.events, s.bytes = s.events-1, s.bytes-size }

func (s *sweeper) partition(id base.PartitionID) error {
	if err := s.open(id); err != nil || s.budgetSpent() {
		s.result.More = true
		return err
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
	if err := s.retain(groups); err != nil {
		return err
	}
	if at, err := s.p.nextCheckpointTime(s.v, &s.meta, s.clockMS); err != nil {
		return err
	} else if at != 0 && at <= s.clockMS {
		if err := s.writeNextCheckpoint(); err != nil {
			return err
		}
		s.charge(0)
	}
	s.result.Floor, s.result.More = s.meta.Floor, s.budgetSpent()
	return s.close()
}

// expireDeadLetters deletes the dead letters of a group that are too old.
func (s *sweeper) expireDeadLetters(g *Group) error {
	if g.Policy.DeadRetentionMS == 0 || g.Dead == 0 {
		return nil
	}
	var old []uint64
	size := uint64(0)
	err := s.p.scanDeadLetters(s.v, g.Group, 0, func(number uint64, value []byte) (bool, error) {
		d, err := decodeDead(s.p.id, number, value)
		if err != nil || d.DiedMS+g.Policy.DeadRetentionMS > s.clockMS || s.budgetSpent() {
			return false, err
		}
		if err := s.p.indexCopy(s.v, g.Group, number, &d.Event, false); err != nil {
			return false, err
		}
		s.charge(len(value))
		old, size = append(old, number), size+uint64(len(value))
		return true, nil
	})
	if err != nil || len(old) == 0 {
		return err
	}
	lower := bytes.Clone(s.p.deadKey(g.Group, old[0]))
	if err := s.v.DeleteRange(lower, s.p.deadKey(g.Group, old[len(old)-1]+1)); err != nil {
		return err
	}
	g.Dead, g.DeadBytes = g.Dead-uint64(len(old)), g.DeadBytes-size
	s.result.DeadLetters += uint64(len(old))
	return s.v.Set(s.p.groupKey(g.Group), appendGroup(nil, g))
}

// skipWithdrawn moves the cursor of a group on, if the command that cancelled the next events left them to
// others.
func (s *sweeper) skipWithdrawn(g *Group) error {
	if s.old || s.budgetSpent() {
		return nil
	}
	moved, err := s.p.skipWithdrawn(s.v, s.clockMS, *g)
	if err != nil || moved == *g {
		return err
	}
	s.events -= maxSkipped
	*g = moved
	return s.v.Set(s.p.groupKey(g.Group), appendGroup(nil, g))
}

const (
	minuteMS = 60_000
	// keptMinutes is how long the record of a request is kept. It is longer than a request may be
	// tried again.
	keptMinutes = 6
)

// expireDedupRecords deletes the records of old requests and the message ids that are free again, once a
// minute.
func (e *editor) expireDedupRecords() error {
	last, minute := e.meta.Minute, uint64(e.clockMS/minuteMS)
	if minute <= last {
		return nil
	}
	e.meta.Minute = minute
	if old, err := e.p.oldRequests(e.v); err != nil {
		return err
	} else if old != 0 && old <= e.clockMS {
		lower := bytes.Clone(e.p.minuteKey(0))
		if err := e.v.DeleteRange(lower, e.p.minuteKey(minute-keptMinutes)); err != nil {
			return err
		}
	}
	return e.dropBuckets(int64(last)*minuteMS, int64(minute)*minuteMS)
}

// oldRequests returns when the oldest records of requests can go, in ms since 1970; 0: there are
// none.
func (p *partition) oldRequests(r storage.Reader) (atMS int64, err error) {
	suffix, err := firstUnder(r, p.prefix(keys.FamilyRequest))
	if suffix == nil || err != nil {
		return 0, err
	}
	minute, _, err := keys.DecodeOrdered(suffix)
	return int64(minute+keptMinutes+1) * minuteMS, err
}
