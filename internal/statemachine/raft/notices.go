package raft

import (
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// maxNoticeDelay is how long a leader may keep to itself that more is committed.
const maxNoticeDelay = 10 * time.Millisecond

// notices are a leader's messages that say nothing but that more is committed. Mostly the next
// entries follow soon and say so too. So a notice waits a moment for them, unless somebody waits
// for the followers to apply. That spares a busy range half of its messages, and followers apply
// more entries at once.
type notices struct {
	to      map[uint64]*notice // for each follower
	until   clock.Mono         // when those that are held must leave; 0: none is held
	awaited uint64             // somebody waits for the followers to apply up to this index
}

type notice struct {
	sentCommit uint64      // the commit index that the follower was told last
	held       *pb.Message // nil: none
}

// hold says whether a message to a follower stays here for now.
func (n *notices) hold(now clock.Mono, msg *pb.Message) bool {
	if msg.GetType() != pb.MsgApp {
		return false
	}
	f := n.to[msg.GetTo()]
	if f == nil {
		f = &notice{}
		if n.to == nil {
			n.to = make(map[uint64]*notice)
		}
		n.to[msg.GetTo()] = f
	}
	f.held = nil // this one says as much
	if len(msg.Entries) > 0 || msg.GetCommit() <= f.sentCommit || f.sentCommit < n.awaited {
		f.sentCommit = max(f.sentCommit, msg.GetCommit())
		return false
	}
	if f.held = msg; n.until == 0 {
		n.until = now.Add(maxNoticeDelay)
	}
	return true
}

func (n *notices) due(now clock.Mono) bool { return n.until != 0 && n.until <= now }

// release returns the notices that were held for long enough.
func (n *notices) release(now clock.Mono) (out []*pb.Message) {
	if !n.due(now) {
		return nil
	}
	n.until = 0
	for _, r := range slices.Sorted(maps.Keys(n.to)) {
		if f := n.to[r]; f.held != nil {
			out = append(out, f.held)
			f.sentCommit, f.held = max(f.sentCommit, f.held.GetCommit()), nil
		}
	}
	return out
}

// await makes the followers hear at once what is committed up to an index, now and once more is.
func (n *notices) await(now clock.Mono, a replication.Awaited) {
	if n.awaited = max(n.awaited, a.Index); n.until != 0 {
		n.until = now
	}
}
