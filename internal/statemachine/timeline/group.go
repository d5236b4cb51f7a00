package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// StartRule says where a new group's cursor begins. On disk; never renumber.
type StartRule uint8

// Start rules.
const (
	StartEarliest StartRule = 1
	StartLatest   StartRule = 2 // at (clock, last sequence) when created
	StartBehind   StartRule = 3 // behind a position
)

// Start says where a group begins, or begins anew.
type Start struct {
	Rule   StartRule
	Behind base.Position // with StartBehind
}

// CreateGroup makes a group's cursor stand in partitions of one range, and brings them its policy.
type CreateGroup struct {
	Group      base.GroupID
	Start      Start
	Policy     Policy // zero fields mean the defaults
	Partitions []base.PartitionID
	Old        bool // the range is below Level; it is not in the command
}

// ChangeGroup resets a group in partitions of one range, or deletes it there.
type ChangeGroup struct {
	Group      base.GroupID
	Partitions []base.PartitionID
	Delete     bool
	To         Start // unless it is deleted
	Old        bool  // the range is below Level; it is not in the command
}

// Group is a group's record in one partition.
type Group struct {
	Group      base.GroupID
	Start      StartRule     // 0: it was deleted
	Generation uint64        // settles of another one are expired
	Cursor     base.Position // every event at or before it is settled, or in the retry list
	Acked      uint32        // positions in the acked window
	Retrying   uint32        // entries of the retry list
	Dead       uint64        // dead letters that are kept
	NextDead   uint64        // number of the next dead letter
	DeadBytes  uint64        // of the dead letters that are kept, as encoded
	Dropped    uint64        // events that retention deleted before they were settled
	Policy     Policy
}

// Deleted says that the group was deleted. Its record stays for ever, so that no late command
// brings back a cursor that nobody moves.
func (g *Group) Deleted() bool { return g.Start == 0 }

// ApplyCreateGroup makes a group's cursor stand in the partitions of c. Where the group exists, a
// newer policy replaces the older one, and nothing else changes; but another mode raises the
// generation, so that all that members have is handed out anew. So a repeated command does nothing,
// and a deleted group stays deleted. clock is the range's clock after this command raised it. An
// unsound start or policy and group 0 refuse the command (Invalid); every other error is fatal.
func ApplyCreateGroup(v storage.View, clock base.Timestamp, c *CreateGroup) error {
	if c.Group == 0 {
		return fault.New(fault.Invalid, "group id is missing")
	}
	if err := c.Start.Check(clock.Millis()); err != nil {
		return err
	}
	if err := c.Policy.Check(); err != nil {
		return err
	}
	for _, id := range c.Partitions {
		if err := createGroup(v, clock.Millis(), newPartition(id), c); err != nil {
			return fatal(err)
		}
	}
	return nil
}

// Check returns an Invalid fault if no group can begin there. clockMS is the time, in milliseconds
// since 1970.
func (s *Start) Check(clockMS int64) error {
	switch {
	case s.Rule < StartEarliest || s.Rule > StartBehind:
		return fault.New(fault.Invalid, "start rule %d is unknown", s.Rule).
			WithRemedy("use earliest, latest, a time or a position")
	case s.Behind.DueMS > clockMS:
		return fault.New(fault.Invalid, "a group cannot start at a time or a position that is still to come").
			WithRemedy("use latest to skip all that is due now")
	}
	return nil
}

func createGroup(v storage.View, clockMS int64, p *partition, c *CreateGroup) error {
	g, ok, err := p.readGroup(v, c.Group)
	switch {
	case err != nil || ok && (g.Deleted() || g.Policy.Version >= c.Policy.Version):
		return err
	case !ok:
		g = Group{Group: c.Group, Start: c.Start.Rule}
		if g.Cursor, err = p.start(v, clockMS, &c.Start); err == nil && !c.Old {
			g, err = p.skipWithdrawn(v, clockMS, g)
		}
		if err != nil {
			return err
		}
	}
	policy := c.Policy.WithDefaults()
	if ok && g.Policy.Mode != policy.Mode {
		g.Generation++
	}
	g.Policy = policy
	return v.Set(p.groupKey(c.Group), appendGroup(nil, &g))
}

// skipWithdrawn moves the cursor of a group over cancelled events, which nobody acks. It passes no more than
// one command may.
func (p *partition) skipWithdrawn(v storage.View, clockMS int64, g Group) (Group, error) {
	s := settler{v: v, p: p, g: g, clockMS: clockMS, marks: &positions{}}
	err := s.walk()
	return s.g, err
}

func higher(a, b base.Position) base.Position {
	if a.Compare(b) < 0 {
		return b
	}
	return a
}

// start returns the cursor of a group that begins there, but not below the floor. Without a last
// sequence the latest one is the earliest: (clock, 0) would swallow the partition's first event if
// it came within this millisecond.
func (p *partition) start(r storage.Reader, clockMS int64, s *Start) (base.Position, error) {
	meta, _, err := p.readMeta(r)
	if err != nil || meta.NextSeq == 0 && s.Rule == StartLatest {
		return base.Position{}, err
	}
	if s.Rule != StartLatest {
		return higher(s.Behind, meta.Floor), nil
	}
	return base.Position{DueMS: clockMS, Seq: meta.NextSeq - 1}, nil
}

// ApplyChangeGroup resets or deletes a group in the partitions of c. A reset moves the cursor and
// forgets which events were acked above it and which ones failed. The group's generation rises, so
// that nothing under way counts. Dead letters stay. A deleted group leaves a record for ever. An
// unsound start refuses the command (Invalid); every other error is fatal.
func ApplyChangeGroup(v storage.View, clock base.Timestamp, c *ChangeGroup) error {
	if !c.Delete {
		if err := c.To.Check(clock.Millis()); err != nil {
			return err
		}
	}
	for _, id := range c.Partitions {
		if err := changeGroup(v, clock.Millis(), newPartition(id), c); err != nil {
			return fatal(err)
		}
	}
	return nil
}

func changeGroup(v storage.View, clockMS int64, p *partition, c *ChangeGroup) error {
	g, ok, err := p.readGroup(v, c.Group)
	if err != nil || !ok && !c.Delete || g.Deleted() && ok {
		return err
	}
	families := []keys.Family{keys.FamilyAcked, keys.FamilyRetry}
	if c.Delete {
		g, families = Group{}, append(families, keys.FamilyDead)
		if plant.On(plant.DeletedReturns) {
			return v.Delete(p.groupKey(c.Group))
		}
	} else {
		if g.Cursor, err = p.start(v, clockMS, &c.To); err != nil {
			return err
		}
		g.Generation++
		g.Acked, g.Retrying = 0, 0
	}
	if !plant.On(plant.ResetKeepsAcks) {
		if err := p.voidAcks(v, c.Group); err != nil {
			return err
		}
	}
	for _, f := range families {
		if plant.On(plant.ResetLeavesMarks) {
			break
		}
		lower := bytes.Clone(p.groupPrefix(f, c.Group))
		if err := v.DeleteRange(lower, base.PrefixEnd(lower)); err != nil {
			return err
		}
	}
	if !c.Delete && !c.Old {
		if g, err = p.skipWithdrawn(v, clockMS, g); err != nil {
			return err
		}
	}
	return v.Set(p.groupKey(c.Group), appendGroup(nil, &g))
}
