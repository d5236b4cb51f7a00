package raft

import (
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A leader that confirms reads all the time uses thrifty rounds: it asks only the followers that
// completed its last quorum, which halves the messages. If they have not responded by the next
// tick, it asks all. Appends and regular heartbeats go to all, so the choice follows the fastest.

// thrift is the state of the latest round that Confirm has begun.
type thrift uint8

const (
	askedAll     thrift = iota
	askFastest          // the next Ready sends the round
	askedFastest        // the next tick asks all, unless a quorum has responded
)

// beginRound begins a round for Confirm. It is thrifty if a quorum has responded within a tick.
func (m *Machine) beginRound() {
	r := &m.rounds
	r.begun = m.now
	if len(r.fastest) > 0 && m.now.Sub(r.quorum) < m.opts.Tick {
		r.thrift = askFastest
		return
	}
	r.thrift = askedAll
	m.beat()
}

// noteFastest remembers the followers that have just completed a quorum.
func (r *rounds) noteFastest() {
	r.fastest = r.fastest[:0]
	for id, sentAt := range r.echoed {
		if sentAt >= r.quorum {
			r.fastest = append(r.fastest, id)
		}
	}
	slices.Sort(r.fastest)
}

// sendThrifty adds the heartbeats of a thrifty round to out. They carry no commit index.
func (m *Machine) sendThrifty(out *replication.Ready) {
	if m.rounds.thrift != askFastest {
		return
	}
	m.rounds.thrift = askedFastest
	for _, id := range m.rounds.fastest {
		if m.status.IsLeader && m.storage.members.NodeOf(id) != 0 {
			beat := pb.Message{Type: pb.MsgHeartbeat.Enum(), To: new(uint64(id)), Term: new(m.status.Term)}
			out.Early = append(out.Early, m.message(&beat))
		}
	}
}

// widenRound asks all followers if a thrifty round still lacks its quorum. It runs on every tick.
func (m *Machine) widenRound() {
	r := &m.rounds
	if r.thrift != askedFastest {
		return
	}
	r.thrift = askedAll
	if m.status.IsLeader && r.quorum < r.begun {
		m.beat()
	}
}
