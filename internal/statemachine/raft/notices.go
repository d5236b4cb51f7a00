package raft

import (
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// maxNoticeDelay is the longest time that a leader waits before it tells a follower about a new
// commit index.
const maxNoticeDelay = 10 * time.Millisecond

// notices delays commit notices, which are empty appends that only advance a follower's commit
// index. The next entries usually follow soon and carry the commit index anyway, so a notice waits
// briefly for those entries. This halves the messages of a busy range, and lets followers apply
// larger batches. Notices are not delayed while a request is waiting for the followers to apply
// entries.
type notices struct {
	to      map[uint64]*notice // by follower ID
	until   clock.Mono         // when the delayed notices must be sent; 0 if there are none
	awaited uint64             // a request is waiting for the followers to apply up to this index
}

type notice struct {
	sentCommit uint64      // the commit index last sent to the follower
	held       *pb.Message // the delayed notice; nil if there is none
}

// hold delays msg if it is a commit notice that is not urgent, and reports whether it did so. A
// commit notice is an empty append that only advances the follower's commit index.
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
	f.held = nil // msg supersedes any delayed notice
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

// release returns the delayed commit notices, or nothing if it is too early to send them.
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

// await is called when a request waits for the followers to apply the log up to a.Index. It makes
// all delayed commit notices due immediately. It also suspends the delay for later notices, until
// the followers have been sent a commit index of at least a.Index.
func (n *notices) await(now clock.Mono, a replication.Awaited) {
	if n.awaited = max(n.awaited, a.Index); n.until != 0 {
		n.until = now
	}
}
