package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// StartRule specifies the initial position of a group's cursor. The values are stored on disk;
// never renumber them.
type StartRule uint8

// Start rules.
const (
	StartEarliest StartRule = 1
	StartLatest   StartRule = 2 // skip all events that are already due when the command is applied
	StartBehind   StartRule = 3 // start just after the position given in the field Behind
)

// Start specifies where the cursor of a new or reset group starts.
type Start struct {
	Rule   StartRule
	Behind base.Position // the initial cursor, if Rule is StartBehind
}

// CreateGroup is the command that creates a consumer group's cursors in some partitions of one
// range. If the group already exists in a partition, the command updates its policy instead.
type CreateGroup struct {
	Group      base.GroupID
	Start      Start
	Policy     Policy // zero fields mean the defaults
	Partitions []base.PartitionID
}

// ChangeGroup is the command that resets or deletes a consumer group. It applies to a list of
// partitions within one range.
type ChangeGroup struct {
	Group      base.GroupID
	Partitions []base.PartitionID
	Delete     bool
	To         Start // the new cursor; ignored if Delete is set
	// KeepWaiting makes a reset keep the waiting jobs up to the new cursor. It requires
	// WaitingLevel.
	KeepWaiting bool
}

// Group is the replicated state of one consumer group in one partition.
type Group struct {
	Group base.GroupID
	Start StartRule // 0 if the group was deleted
	// version of the group's delivery state; acks and nacks from an older generation get Expired
	Generation uint64
	Cursor     base.Position // the group has finished with every event up to here, except for those in the retry list
	Acked      uint32        // number of acks stored for events beyond the cursor; Policy.Window limits it
	Retrying   uint32        // number of entries in the retry list
	Indexed    bool          // the retry list has indexes
	Dead       uint64        // number of stored dead letters
	NextDead   uint64        // number to assign to the next dead letter
	DeadBytes  uint64        // total encoded size of the stored dead letters
	KeptBytes  uint64        // total size of the events in retry entries that are Kept
	Dropped    uint64        // number of events that retention deleted before the group had finished with them
	Policy     Policy

	RecordBytes uint64 // total size of the records of the group's jobs
	BlockedKeys uint64 // number of ordering keys that dead letters block; 0 unless the group is ordered
	// AttemptBytes is the part of RecordBytes that belongs to records with nothing but attempts.
	AttemptBytes uint64
}

// HasWrittenRecords reports whether the group has a record to which a worker has written.
func (g *Group) HasWrittenRecords() bool { return g.RecordBytes > g.AttemptBytes }

// Deleted reports whether the record is the tombstone of a deleted group. The tombstone is
// permanent, so that a delayed CreateGroup cannot recreate a cursor that no consumer would ever
// advance.
func (g *Group) Deleted() bool { return g.Start == 0 }

// ApplyCreateGroup creates a consumer group's cursor in each partition that c lists.
//
// The command is idempotent. If the group already exists in a partition, the command only replaces
// its policy, and only if c.Policy has a higher version or adds HoldsIDs. A deleted group stays
// deleted. Changing the policy's Mode also increments the group's generation, so that all
// unfinished events are delivered again.
//
// The command is rejected with fault.Invalid if c.Start or c.Policy is invalid, or if the group ID
// is 0. Every other error is fatal.
func ApplyCreateGroup(env Env, c *CreateGroup) error {
	if c.Group == 0 {
		return fault.New(fault.Invalid, "the group ID must not be 0")
	}
	if err := c.Start.Check(env.clockMS); err != nil {
		return err
	}
	if err := c.Policy.Check(); err != nil {
		return err
	}
	for _, id := range c.Partitions {
		if err := createGroup(env, newPartition(id), c); err != nil {
			return fatal(err)
		}
	}
	return nil
}

// Check returns a fault.Invalid error if s.Rule is unknown, or if the start position lies in the
// future. The argument clockMS is the current time in Unix milliseconds.
func (s *Start) Check(clockMS int64) error {
	switch {
	case s.Rule < StartEarliest || s.Rule > StartBehind:
		return fault.New(fault.Invalid, "the group's start rule %d is unknown", s.Rule).
			WithRemedy("set the start to `earliest`, `latest`, a time or a position")
	case s.Behind.DueMS > clockMS:
		return fault.New(fault.Invalid, "a group cannot start at a time or a position in the future").
			WithRemedy("start the group at `latest` to skip all events that are already due")
	}
	return nil
}

func createGroup(env Env, p *partition, c *CreateGroup) error {
	g, ok, err := p.readGroup(env.v, c.Group)
	if err != nil {
		return err
	}
	marksWorkers := c.Policy.HoldsIDs && !g.Policy.HoldsIDs && c.Policy.Version == g.Policy.Version
	isNewer := c.Policy.Version > g.Policy.Version || marksWorkers
	if ok && (g.Deleted() || !isNewer) {
		return nil
	}
	if !ok {
		g = Group{Group: c.Group, Start: c.Start.Rule}
		g.Cursor, err = p.start(env.v, env.clockMS, &c.Start)
		if err != nil {
			return err
		}
		if env.rules.skipWithdrawn {
			g, err = p.skipWithdrawn(env, &g)
			if err != nil {
				return err
			}
		}
	}
	policy := c.Policy.WithDefaults()
	if ok && g.Policy.Mode != policy.Mode {
		g.Generation++
		if err := p.unblockAll(env.v, &g); err != nil {
			return err
		}
	}
	g.Policy = policy
	return p.writeGroup(env.v, &g)
}

// start returns a group's initial cursor according to s. The cursor never points before events that
// retention has deleted.
//
// StartLatest normally puts the cursor at the current time. In a partition that has never held an
// event, it uses the zero position instead. Otherwise the group would miss a first event that is
// published in the same millisecond.
func (p *partition) start(r storage.Reader, clockMS int64, s *Start) (base.Position, error) {
	meta, _, err := p.readMeta(r)
	if err != nil {
		return base.Position{}, err
	}
	if meta.NextSeq == 0 && s.Rule == StartLatest {
		return base.Position{}, nil
	}
	if s.Rule != StartLatest {
		return higher(s.Behind, meta.Floor), nil
	}
	return base.Position{DueMS: clockMS, Seq: meta.NextSeq - 1}, nil
}

// ApplyChangeGroup resets or deletes a group in the partitions of c.
//
// A reset moves the cursor, and clears the out-of-order acks. It keeps the dead letters, and the
// retry entries that KeepWaiting or Start.needsCopy selects. It also increments the group's
// generation, which invalidates acks and nacks that are in flight. A deletion leaves a permanent
// tombstone.
//
// The command is rejected with fault.Invalid if the new start position is invalid. Every other
// error is fatal.
func ApplyChangeGroup(env Env, c *ChangeGroup) error {
	if !c.Delete {
		if err := c.To.Check(env.clockMS); err != nil {
			return err
		}
	}
	for _, id := range c.Partitions {
		if err := changeGroup(env, newPartition(id), c); err != nil {
			return fatal(err)
		}
	}
	return nil
}

func changeGroup(env Env, p *partition, c *ChangeGroup) error {
	g, ok, err := p.readGroup(env.v, c.Group)
	if err != nil {
		return err
	}
	if (!ok && !c.Delete) || (ok && g.Deleted()) {
		return nil
	}
	families := []keys.Family{keys.FamilyAcked}
	if c.Delete {
		g = Group{}
		families = append(families, keys.FamilyRetry, keys.FamilyDead, keys.FamilyJob)
	} else if err := p.reset(env, &g, c); err != nil {
		return err
	}
	if err := p.voidAcks(env.v, c.Group); err != nil {
		return err
	}
	for _, f := range families {
		lower := bytes.Clone(p.groupPrefix(f, c.Group))
		if err := env.v.DeleteRange(lower, base.PrefixEnd(lower)); err != nil {
			return err
		}
	}
	if !c.Delete && env.rules.skipWithdrawn {
		g, err = p.skipWithdrawn(env, &g)
		if err != nil {
			return err
		}
	}
	return env.v.Set(p.groupKey(c.Group), appendGroup(nil, &g))
}

// ReadGroup returns the record of consumer group g in partition p. The second result is false if
// the group does not exist there or was deleted.
func ReadGroup(r storage.Reader, p base.PartitionID, g base.GroupID) (rec Group, ok bool, err error) {
	rec, ok, err = newPartition(p).readGroup(r, g)
	return rec, ok && !rec.Deleted(), err
}

func (p *partition) readGroup(r storage.Reader, g base.GroupID) (Group, bool, error) {
	value, ok, err := r.Get(p.groupKey(g))
	if err != nil {
		return Group{}, false, err
	}
	if !ok {
		return Group{}, false, nil
	}
	rec, err := decodeGroup(p.id, g, value)
	return rec, err == nil, err
}

func (p *partition) writeGroup(v storage.View, g *Group) error {
	return v.Set(p.groupKey(g.Group), appendGroup(nil, g))
}

// liveGroups returns the groups of the partition that have not been deleted.
func (p *partition) liveGroups(r storage.Reader) (groups []Group, err error) {
	err = p.groups(r, func(g Group) error {
		groups = append(groups, g)
		return nil
	})
	return groups, err
}

// groups calls fn for each group of the partition that has not been deleted, in order of ID. It
// stops at the first error.
func (p *partition) groups(r storage.Reader, fn func(Group) error) (err error) {
	lower := bytes.Clone(p.prefix(keys.FamilyGroup))
	it, err := r.NewIter(lower, base.PrefixEnd(lower))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		id, valid := decodeFinalNumber(it.Key()[len(lower):])
		if !valid {
			return fault.New(fault.Corrupt, "key %x of partition %v is not a valid group key", it.Key(), p.id)
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		g, err := decodeGroup(p.id, base.GroupID(id), value)
		if err != nil {
			return err
		}
		if g.Deleted() {
			continue
		}
		if err := fn(g); err != nil {
			return err
		}
	}
	return it.Error()
}
