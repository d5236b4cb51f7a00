package raft

import (
	"encoding/binary"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Upstream knows three types of entry and only asks whether one is a configuration; any
// other passes through untouched. It appends its own no-op as an ordinary entry without
// data, so a command always has data.
const pbProtocolSwitch pb.EntryType = 4

// Entry types are shared: messages and entries are never changed once made.
var (
	pbNormal        = pb.EntryNormal.Enum()
	pbConfiguration = pb.EntryConfChangeV2.Enum()
	pbSwitch        = pbProtocolSwitch.Enum()
)

// pbEntry is an upstream entry with room for the values that its fields point to.
type pbEntry struct {
	entry       pb.Entry
	index, term uint64
}

// toPB converts any number of entries with two allocations.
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

// converter turns upstream's entries into ours, once for all the places of one Ready
// that show the same run of entries: the save, each follower's append, the commit.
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
		// Indexes in a run are consecutive, so two ends decide.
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

// The body of a hard state is the replica that got this one's vote in the term, 0 if none
// did. Without a body nobody knows, so the replica counts as its own voter: it votes for no
// other one in that term.

func encodeVote(vote uint64) string { return string(binary.AppendUvarint(nil, vote)) }

func decodeVote(body string, self base.ReplicaID) (vote uint64, ok bool) {
	if body == "" {
		return uint64(self), true
	}
	r := codec.NewReader([]byte(body))
	vote = r.Uvarint()
	return vote, r.End("a vote") == nil
}
