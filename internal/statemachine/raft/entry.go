package raft

import (
	"encoding/binary"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// pbProtocolSwitch is an entry type that Almanac adds to the three types of etcd's Raft library.
// The library only checks whether an entry is a configuration change, and passes any other type
// through unchanged.
//
// The library represents its no-op as a normal entry without data. A command must therefore always
// have data, or it would be mistaken for a no-op.
const pbProtocolSwitch pb.EntryType = 4

// All entries share these type pointers. That is safe because messages and entries are immutable.
var (
	pbNormal        = pb.EntryNormal.Enum()
	pbConfiguration = pb.EntryConfChangeV2.Enum()
	pbSwitch        = pbProtocolSwitch.Enum()
)

// pbEntry is a Raft library entry together with storage for its pointer fields, which saves
// allocations.
type pbEntry struct {
	entry       pb.Entry
	index, term uint64
}

// toPB converts entries to the Raft library's format. It uses two allocations for the whole slice
// instead of several per entry.
func toPB(entries []base.Entry) []*pb.Entry {
	if len(entries) == 0 {
		return nil
	}
	slab := make([]pbEntry, len(entries))
	out := make([]*pb.Entry, len(entries))
	for i := range entries {
		e, s := &entries[i], &slab[i]
		s.index, s.term = e.Index, e.Term
		s.entry.Index, s.entry.Term = &s.index, &s.term
		switch e.Type {
		case base.EntryConfiguration:
			s.entry.Type = pbConfiguration
		case base.EntryProtocolSwitch:
			s.entry.Type = pbSwitch
		default:
			s.entry.Type = pbNormal
		}
		if s.entry.Data = e.Data; e.Type == base.EntryConfiguration {
			s.entry.Data = wrapChange(e.Data)
		}
		out[i] = &s.entry
	}
	return out
}

func fromPB(e *pb.Entry) base.Entry {
	out := base.Entry{Index: e.GetIndex(), Term: e.GetTerm(), Type: base.EntryCommand, Data: e.Data}
	switch {
	case e.GetType() == pb.EntryConfChange || e.GetType() == pb.EntryConfChangeV2:
		out.Type, out.Data = base.EntryConfiguration, decodeWrapped(e.Data)
	case e.GetType() == pbProtocolSwitch:
		out.Type = base.EntryProtocolSwitch
	case len(e.Data) == 0:
		out.Type = base.EntryNoop
	}
	return out
}

// converter converts the Raft library's entries to base.Entry, and caches the results while one
// Ready is processed. The cache helps because a Ready typically contains the same entry several
// times. An entry can be in the list to persist, in the message to each follower, and in the
// committed entries.
type converter struct {
	runs []run
}

type run struct {
	from []*pb.Entry
	to   []base.Entry
}

func (c *converter) convert(entries []*pb.Entry) []base.Entry {
	if len(entries) == 0 {
		return nil
	}
	for _, r := range c.runs {
		// Check whether these entries are part of a slice that has already been converted. Both
		// slices have consecutive indexes, so it is enough to compare the first and last entries.
		first := entries[0].GetIndex() - r.to[0].Index
		last := first + uint64(len(entries)) - 1
		if last < uint64(len(r.to)) && first <= last && r.from[first] == entries[0] &&
			r.from[last] == entries[len(entries)-1] {
			return r.to[first : last+1 : last+1]
		}
	}
	to := make([]base.Entry, len(entries))
	for i, e := range entries {
		to[i] = fromPB(e)
	}
	c.runs = append(c.runs, run{entries, to})
	return to
}

func (c *converter) reset() {
	clear(c.runs)
	c.runs = c.runs[:0]
}

func snapshotToPB(s *replication.SnapshotMeta) *pb.Snapshot {
	return &pb.Snapshot{Metadata: &pb.SnapshotMetadata{
		ConfState: confState(s.Config), Index: new(s.Mark.Index), Term: new(s.Mark.Term),
	}}
}

// encodeVote encodes a vote for the Body field of a hard state. The vote is the ID of the candidate
// that this replica voted for in the term, or 0 if it has not voted. An empty Body means that the
// vote is unknown. The replica then assumes that it has voted for itself, which prevents a second
// vote in that term.

func encodeVote(vote uint64) string { return string(binary.AppendUvarint(nil, vote)) }

func decodeVote(body string, self base.ReplicaID) (vote uint64, ok bool) {
	if body == "" {
		return uint64(self), true
	}
	r := codec.NewReader([]byte(body))
	vote = r.Uvarint()
	return vote, r.End("a vote") == nil
}
