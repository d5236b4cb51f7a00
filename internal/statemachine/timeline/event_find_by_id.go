package timeline

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Match is the newest job with a message ID under one ordering key.
type Match struct {
	// Ref names the job within its partition. Its KeyDigest is also 0 for a job from before
	// KeyedIDLevel whose event is gone, because every key names such a job.
	Ref
	At          base.Position
	OrderingKey []byte // nil if the event is gone
	Cancelled   bool
}

// FindByID returns up to `limit` jobs of a partition that have a message ID, each under another
// key. It finds every job that a Ref with the right key would find, also if that has ended or was
// cancelled.
func FindByID(r storage.Reader, p base.PartitionID, clockMS int64, id string, limit int) ([]Match, error) {
	s := idSearch{r: r, p: newPartition(p), clockMS: clockMS, id: id, limit: limit, tried: map[uint64]bool{}}
	err := s.run()
	if errors.Is(err, errEnoughMatches) {
		err = nil
	}
	return s.matches, err
}

var errEnoughMatches = errors.New("the search has reached its limit")

// idSearch collects keys from all indexes by ID, and looks each one up like any other reference.
type idSearch struct {
	r       storage.Reader
	p       *partition
	clockMS int64
	id      string
	limit   int

	tried   map[uint64]bool // by KeyDigest
	matches []Match
}

func (s *idSearch) run() error {
	err := s.p.eachBucket(s.r, func(in bucket) (bucket, error) { return in.next(), s.inBucket(in) })
	if err != nil {
		return err
	}
	groups, err := s.p.liveGroups(s.r)
	if err != nil {
		return err
	}
	for i := range groups {
		if err := s.inGroup(&groups[i]); err != nil {
			return err
		}
	}
	return nil
}

func (s *idSearch) inBucket(in bucket) error {
	if in.keyed() {
		return searchBackwards(s.r, s.p.keyedIDPrefix(in, s.id), func(suffix []byte) (bool, error) {
			digest, valid := decodeFinalNumber(suffix)
			if !valid {
				return false, fault.New(fault.Corrupt, "partition %v has an invalid key for the ID %q", s.p.id, s.id)
			}
			return false, s.tryKey(digest)
		})
	}
	entry, ok, err := s.p.readID(s.r, in, jobName{id: s.id})
	if err != nil || !ok {
		return err
	}
	return s.tryPosition(entry.now)
}

func (s *idSearch) inGroup(g *Group) error {
	hash := jobName{id: s.id}.hash()
	if g.Retrying > 0 {
		key := s.p.retryIndexKey(g.Group, byID, hash, base.Position{})
		err := s.scan(key[:len(key)-positionBytes], func(suffix []byte) error {
			pos, _, err := keys.DecodePosition(suffix)
			if err != nil {
				return err
			}
			return s.tryPosition(pos)
		})
		if err != nil {
			return err
		}
	}
	if g.Dead > 0 {
		err := s.scan(s.p.deadIDPrefix(g.Group, hash), func(suffix []byte) error { return s.tryDead(g, suffix) })
		if err != nil {
			return err
		}
	}
	if g.RecordBytes == 0 {
		return nil
	}
	prefix := s.p.recordIndexPrefix(g.Group, indexByID, hash)
	return s.scan(prefix, func(suffix []byte) error { return s.tryRecord(g, suffix) })
}

// scan visits an index's entries for all keys. The prefix ends with the hash of the ID, and `visit`
// gets what follows each entry's hash.
func (s *idSearch) scan(prefix []byte, visit func(suffix []byte) error) error {
	keyBytes := binary.Size(uint64(0)) - idPrefixBytes
	return searchBackwards(s.r, prefix[:len(prefix)-keyBytes], func(suffix []byte) (bool, error) {
		if len(suffix) < keyBytes {
			return false, fault.New(fault.Corrupt, "partition %v has a truncated key in an index by ID", s.p.id)
		}
		return false, visit(suffix[keyBytes:])
	})
}

func (s *idSearch) tryDead(g *Group, suffix []byte) error {
	number, _, err := keys.DecodeOrdered(suffix)
	if err != nil {
		return err
	}
	d, ok, err := ReadDead(s.r, s.p.id, g.Group, number)
	if err != nil || !ok {
		return err
	}
	return s.tryKey(KeyDigest(d.Event.OrderingKey))
}

func (s *idSearch) tryRecord(g *Group, suffix []byte) error {
	pos, _, err := keys.DecodePosition(suffix)
	if err != nil {
		return err
	}
	record, err := s.p.readRecord(s.r, g.Group, pos)
	if err != nil || record == nil {
		return err
	}
	if record.knowsKey {
		return s.tryKey(record.keyDigest)
	}
	return s.tryPosition(pos)
}

func (s *idSearch) tryPosition(pos base.Position) error {
	e, err := s.p.findEvent(s.r, s.clockMS, &Ref{Position: pos})
	if err != nil {
		return err
	}
	if e == nil {
		return s.tryKey(0)
	}
	return s.tryKey(KeyDigest(e.OrderingKey))
}

func (s *idSearch) tryKey(digest uint64) error {
	if s.tried[digest] {
		return nil
	}
	s.tried[digest] = true
	match, err := s.p.match(s.r, s.clockMS, Ref{MessageID: s.id, KeyDigest: digest})
	if err != nil || match == nil {
		return err
	}
	if slices.ContainsFunc(s.matches, func(m Match) bool { return m.At == match.At }) {
		return nil
	}
	s.matches = append(s.matches, *match)
	if len(s.matches) >= s.limit {
		return errEnoughMatches
	}
	return nil
}

// match returns the job that a reference by ID names, or nil.
func (p *partition) match(r storage.Reader, clockMS int64, ref Ref) (*Match, error) {
	pos, e, err := p.resolveJob(r, clockMS, &ref)
	if err != nil || pos == (base.Position{}) {
		return nil, err
	}
	meta, _, err := p.readMeta(r)
	if err != nil {
		return nil, err
	}
	entry, taken, err := p.findID(r, meta.Buckets, clockMS, ref.name())
	if err != nil {
		return nil, err
	}
	m := &Match{Ref: ref, At: pos}
	if e != nil {
		m.OrderingKey = bytes.Clone(e.OrderingKey)
	}
	if taken && entry.in.keyed() {
		m.Cancelled = entry.cancelled // A cancel can also flag a finished job, which keeps its ID.
		return m, nil
	}
	flagged := e != nil && e.Flags&FlagCancelled != 0
	removedEarly := e == nil && pos.Compare(meta.Floor) > 0 // Retention has not come this far.
	m.Cancelled = flagged || removedEarly
	return m, nil
}
