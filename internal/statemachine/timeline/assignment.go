package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Assignment records that a member of a group may hold an event, so that the next leader does not
// deliver the event to another member (E13). Leaders delete assignments lazily, so one can
// outlive its delivery.
type Assignment struct {
	GroupPartition
	Position   base.Position
	Generation uint64
	Attempt    uint32 // attempt number of the delivery; in a command, 0 deletes the assignment
	KeyHash    uint64 // hash of the ordering key; 0 unless the group limits its keys
	NameHash   uint64 // hash of the message ID and the key; 0 without an ID, and below ReplaceLevel
	Member     uint64 // ID of the member
	Kind       MemberKind
	Name       string // name or address of the member
	SinceMS    int64  // when the event was sent
	AtMS       int64  // when the leader made this record; 0 if it did not know the time
	// LeftMS is the time from AtMS to the ack deadline, or 0 if the application had not taken the
	// event.
	LeftMS int64
	Terms
	Custody
}

// Custody tells the next leader whether a session that does not claim a delivery thereby ends it.
// It is zero in the log below feature level 6.
type Custody struct {
	Reconnects uint32 // of the stream that has the delivery; earlier streams know nothing of it
	Presumed   bool   // the deadline runs, although the event may never have reached the application
}

// Terms are what a member and a leader have agreed about a delivery's ack deadline, and what later
// leaders must therefore honour. They are zero in the log below feature level 6.
type Terms struct {
	AllowedMS int64  // the time to ack that the member was told, whatever the group's policy is now
	Sequence  uint64 // the highest sequence number of the extensions
}

// MemberKind says whether a member can outlive its gateway, and so whether it keeps its events when
// its leaders stop hearing of it.
type MemberKind uint8

const (
	// BoundMember is a push sender, or a stream without a member ID of its own. It loses its events
	// with its sessions. Below feature level 6, every stream is of this kind.
	BoundMember MemberKind = iota
	// PollingMember stands for all clients that poll through one gateway.
	PollingMember
	// RoamingMember is a stream whose client can continue through another node.
	RoamingMember
)

// Assign is the command that writes and deletes assignments, in order.
type Assign struct{ List []Assignment }

const (
	assignmentFormat = 1
	// These are flags in the byte of an assignment's MemberKind.
	termsFollow    = 0x80
	custodyFollows = 0x40
	nameFollows    = 0x20
)

func (p *partition) assignmentKey(g base.GroupID, pos base.Position) []byte {
	p.buf = keys.AppendPosition(keys.AppendOrdered(p.intentPrefix(kindAssignment), uint64(g)), pos)
	return p.buf
}

// replaced reports whether a later delivery than the one that has failed is assigned to a member.
// The retry list does not show that if the earlier one ended with its session.
//
// The attempt numbers are equal if a leader crashed before it recorded the earlier delivery, so the
// members are compared too. That does not hold for an untaken delivery, whose assignment can
// outlive it while the next member gets the same number.
func (s *settler) replaced(f *Failure) (bool, error) {
	a, err := s.assignment(f.Position)
	if err != nil {
		return false, err
	}
	otherHolder := a.LeftMS != 0 && f.Member != 0 && a.Member != f.Member
	return a.Attempt > f.Attempt || (a.Attempt == f.Attempt && otherHolder), nil
}

// assignment returns an event's assignment, or the zero value if it has none of the deliveries'
// generation.
func (s *settler) assignment(pos base.Position) (Assignment, error) {
	value, ok, err := s.v.Get(s.p.assignmentKey(s.g.Group, pos))
	if err != nil {
		return Assignment{}, err
	}
	if !ok {
		return Assignment{}, nil
	}
	a, err := decodeAssignment(s.p.id, keys.AppendPosition([]byte{0}, pos), value)
	if err != nil {
		return Assignment{}, err
	}
	if GroupGeneration(a.Generation) != s.g.Generation || !SameRound(RoundOf(s.generation), RoundOf(a.Generation)) {
		return Assignment{}, nil
	}
	return a, nil
}

// unassignIgnored deletes the assignments of the deliveries whose acks or failures had no effect.
// Nothing else in the log shows that the holder of a cancelled event has finished with it.
func (s *settler) unassignIgnored(b *SettleBatch, out []Outcome) error {
	limitsKeys := s.g.Policy.Mode == Ordered || s.g.Policy.KeyInFlight != 0
	if !limitsKeys && !s.rules.newestWins { // With that rule, the holder blocks its ID in any group.
		return nil
	}
	for i := range out {
		if out[i] != Already {
			continue
		}
		pos, attempt, ended := b.delivery(i)
		if !ended {
			continue
		}
		a, err := s.assignment(pos)
		if err != nil {
			return err
		}
		if a.Attempt == 0 || (attempt != 0 && attempt != a.Attempt) {
			continue
		}
		if err := s.v.Delete(s.p.assignmentKey(s.g.Group, pos)); err != nil {
			return err
		}
	}
	return nil
}

// ApplyAssign applies an Assign command. Every error is fatal.
func ApplyAssign(v storage.View, c *Assign) (err error) {
	var p *partition
	var value []byte
	for i := range c.List {
		a := &c.List[i]
		if p == nil || p.id != a.Partition {
			p = newPartition(a.Partition)
		}
		if key := p.assignmentKey(a.Group, a.Position); a.Attempt == 0 {
			err = v.Delete(key)
		} else {
			value = AppendAssignment(append(value[:0], assignmentFormat), a)
			err = v.Set(key, value)
		}
		if err != nil {
			return fatal(err)
		}
	}
	return nil
}

// AppendAssignment appends the fields of an assignment that are not part of its key.
func AppendAssignment(b []byte, a *Assignment) []byte {
	b = codec.AppendNumbers(b, uint64(a.Attempt))
	if a.Attempt == 0 {
		return b
	}
	b = codec.AppendNumbers(b, a.Generation, a.KeyHash, a.Member, uint64(a.SinceMS), uint64(a.AtMS), uint64(a.LeftMS))
	kindAt := len(b)
	b = append(b, byte(a.Kind))
	if a.Terms != (Terms{}) {
		b[kindAt] |= termsFollow
		b = codec.AppendNumbers(b, uint64(a.AllowedMS), a.Sequence)
	}
	if a.Custody != (Custody{}) {
		b[kindAt] |= custodyFollows
		b = codec.AppendNumbers(b, uint64(a.Reconnects))
		b = codec.AppendBool(b, a.Presumed)
	}
	if a.NameHash != 0 {
		b[kindAt] |= nameFollows
		b = codec.AppendNumbers(b, a.NameHash)
	}
	return codec.AppendBytes(b, a.Name)
}

// ReadAssignment is the inverse of AppendAssignment.
func ReadAssignment(r *codec.Reader, a *Assignment) {
	a.Attempt = r.Uint32()
	if a.Attempt == 0 {
		return
	}
	a.Generation = r.Uvarint()
	a.KeyHash = r.Uvarint()
	a.Member = r.Uvarint()
	a.SinceMS = int64(r.Uvarint())
	a.AtMS = int64(r.Uvarint())
	a.LeftMS = int64(r.Uvarint())
	kind := r.Byte()
	a.Kind = MemberKind(kind &^ (termsFollow | custodyFollows | nameFollows))
	if kind&termsFollow != 0 {
		a.Terms = Terms{AllowedMS: int64(r.Uvarint()), Sequence: r.Uvarint()}
		if a.Terms == (Terms{}) {
			r.Fail("the terms of an assignment are empty")
		}
	}
	if kind&custodyFollows != 0 {
		a.Custody = Custody{Reconnects: r.Uint32(), Presumed: r.Bool()}
		if a.Custody == (Custody{}) {
			r.Fail("the custody of an assignment is empty")
		}
	}
	a.NameHash = readOptionalSize(r, kind&nameFollows != 0)
	a.Name = r.Text()
}

// Assignments returns the assignments of a partition, in order of group and position.
func Assignments(r storage.Reader, id base.PartitionID) (list []Assignment, err error) {
	prefix := bytes.Clone(newPartition(id).intentPrefix(kindAssignment))
	it, err := r.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			return nil, err
		}
		a, err := decodeAssignment(id, it.Key()[len(prefix):], value)
		if err != nil {
			return nil, corruptRecord(err, "cannot decode the assignment with the key %x", it.Key())
		}
		if a.Position != (base.Position{}) { // see RateMark
			list = append(list, a)
		}
	}
	return list, it.Error()
}

func decodeAssignment(id base.PartitionID, suffix, value []byte) (a Assignment, err error) {
	group, rest, err := keys.DecodeOrdered(suffix)
	if err != nil {
		return a, err
	}
	a.GroupPartition = GroupPartition{id, base.GroupID(group)}
	pos, valid := decodeFinalPosition(rest)
	if !valid {
		return a, fault.New(fault.Corrupt, "the key does not end in a position")
	}
	a.Position = pos
	r := codec.NewReader(value)
	r.Format(assignmentFormat, "an assignment")
	ReadAssignment(&r, &a)
	return a, r.End("an assignment")
}
