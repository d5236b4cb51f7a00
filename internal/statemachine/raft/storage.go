package raft

import (
	etcdraft "go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/entrycache"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// storage implements the Raft library's Storage interface on top of the host's durable log, with a
// cache of the newest entries. The leader mostly sends and commits entries that it has just saved,
// so the cache avoids reading and converting those entries again.
type storage struct {
	log     replication.Log
	hard    replication.HardState // the hard state loaded at startup
	vote    uint64                // the vote loaded at startup
	members members
	applied base.LogMark // the last applied entry, which is the position of any new snapshot

	recent entrycache.Cache[*pb.Entry]
	idle   int // ticks since the last entry was saved
}

var _ etcdraft.Storage = (*storage)(nil)

func newRecent(share entrycache.Share, maxBytes int) entrycache.Cache[*pb.Entry] {
	return entrycache.New(share, maxBytes, func(e *pb.Entry) int { return len(e.Data) })
}

// idleTicks is how many ticks a range can pass without a new log entry before its entry cache is
// emptied to free memory. By then, followers no longer need the cache. A follower either has those
// entries already, or is so far behind that the leader must read from disk anyway.
const idleTicks = 50

// tick empties the entry cache once the range has been idle for idleTicks ticks.
func (s *storage) tick() {
	if s.idle++; s.idle == idleTicks {
		s.recent.Forget()
	}
}

// saved adds entries to the cache after the host has persisted them.
func (s *storage) saved(entries []*pb.Entry) {
	if len(entries) > 0 {
		s.idle = 0
		s.recent.Put(entries[0].GetIndex(), entries)
	}
}

// InitialState implements etcdraft.Storage.
func (s *storage) InitialState() (*pb.HardState, *pb.ConfState, error) {
	return &pb.HardState{
		Term:   new(s.hard.Term),
		Vote:   new(s.vote),
		Commit: new(s.hard.Commit),
	}, confState(s.members.Configuration), nil
}

// Entries implements etcdraft.Storage.
func (s *storage) Entries(lo, hi, maxBytes uint64) ([]*pb.Entry, error) {
	if lo < s.log.First() {
		return nil, etcdraft.ErrCompacted
	}
	if held := s.recent.From(lo); held != nil {
		n, size := 0, uint64(0)
		for n < min(int(hi-lo), len(held)) {
			if size += uint64(len(held[n].Data) + 24); size > maxBytes && n > 0 {
				break
			}
			n++
		}
		return held[:n:n], nil
	}
	if hi > s.log.Last()+1 {
		return nil, etcdraft.ErrUnavailable
	}
	if first, ok := s.recent.First(); ok {
		hi = min(hi, first)
	}
	entries, err := s.log.Entries(lo, hi, int(min(maxBytes, 1<<30)))
	if err != nil {
		return nil, err
	}
	if len(entries) == 0 {
		return nil, etcdraft.ErrUnavailable
	}
	return toPB(entries), nil
}

// Term implements etcdraft.Storage.
func (s *storage) Term(i uint64) (uint64, error) {
	if held := s.recent.From(i); held != nil {
		return held[0].GetTerm(), nil
	}
	switch {
	case i+1 < s.log.First():
		return 0, etcdraft.ErrCompacted
	case i > s.log.Last():
		return 0, etcdraft.ErrUnavailable
	}
	return s.log.Term(i)
}

// FirstIndex implements etcdraft.Storage.
func (s *storage) FirstIndex() (uint64, error) { return s.log.First(), nil }

// LastIndex implements etcdraft.Storage.
func (s *storage) LastIndex() (uint64, error) { return s.log.Last(), nil }

// Snapshot implements etcdraft.Storage. It returns only the metadata of the applied state. The host
// streams the data.
func (s *storage) Snapshot() (*pb.Snapshot, error) {
	if s.applied.Index == 0 || s.applied.Term == 0 {
		return nil, etcdraft.ErrSnapshotTemporarilyUnavailable
	}
	return snapshotToPB(&replication.SnapshotMeta{Mark: s.applied, Config: s.members.Configuration}), nil
}
