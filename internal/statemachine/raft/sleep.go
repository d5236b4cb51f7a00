package raft

import (
	"time"

	etcdraft "go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// An idle group hibernates: its replicas ignore ticks, and so send no messages. To Raft, that is
// the same as clocks that stand still, which is safe. Leases use real time, and expire as usual.

// kindWake is the type of the message with which a follower wakes its group.
const kindWake pb.MessageType = 100

// sleep is a replica's state of hibernation.
type sleep struct {
	asleep    bool
	since     clock.Mono // when the leader fell asleep
	alarm     clock.Mono // when the replica wakes by itself; 0 for never
	idleTicks int        // ticks since the leader's last request or wake-up
	rousing   bool       // the next Ready must wake the other members
}

// idle reports whether this replica is a leader that has had nothing to do for two election
// timeouts. A follower that is merely missing needs that long to ask for a snapshot.
func (m *Machine) idle() bool {
	s := &m.status
	return s.IsLeader && m.sleep.idleTicks >= 2*m.opts.ElectionTicks && s.Successor == 0 && !m.retired &&
		s.Applied == s.LastIndex && len(m.saves) == 0 && m.notices.until == 0 &&
		len(m.rounds.voters[1]) == 0
}

// followersCurrent reports whether a quorum responds, and every follower that responds has the
// whole log.
func (m *Machine) followersCurrent() bool {
	recently := m.now.Add(-m.voteLease.length)
	current := m.rounds.quorum > max(recently, 0)
	m.node.WithProgress(func(id uint64, _ etcdraft.ProgressType, pr tracker.Progress) {
		silent := m.rounds.echoed[base.ReplicaID(id)] <= max(recently, 0) && pr.State != tracker.StateSnapshot
		current = current && (pr.Match == m.status.LastIndex || silent)
	})
	return current
}

// fallAsleep makes an idle leader and its followers sleep until shortly before its next duty. A
// follower that misses the message stays awake, and its campaign wakes the others again.
func (m *Machine) fallAsleep(duty clock.Mono) {
	if !m.idle() {
		return
	}
	next := sleep{asleep: true, since: m.now}
	if duty != 0 {
		// The group wakes an election timeout early. At the time of the duty, a working leader then
		// has its lease again, and a failed one is about to be replaced. Clocks drift, so it also
		// wakes early by a share of the time, and the host then sets a shorter timer.
		left, timeout := duty.Sub(m.now), time.Duration(m.opts.ElectionTicks)*m.opts.Tick
		if left -= left/256 + timeout; left < timeout {
			return // too short to be worth the messages
		}
		next.alarm = m.now.Add(left)
	}
	if m.followersCurrent() {
		m.sleep = next
		m.beat()
	}
}

// announce adds a sleeping leader's state to a heartbeat.
func (s *sleep) announce(now clock.Mono, b *body) {
	if b.sleeps = s.asleep; s.alarm != 0 {
		b.hint = uint64(max(s.alarm.Sub(now), 1))
	}
}

// follow makes a follower sleep, as the newest heartbeat of its leader asks.
func (s *sleep) follow(now clock.Mono, b *body) {
	if *s = (sleep{asleep: true}); b.hint != 0 {
		s.alarm = now.Add(time.Duration(b.hint))
	}
}

// wake ends the replica's sleep, and restarts a leader's idle time. The replica gets no credit for
// the ticks that it has missed: a leader would step down, and a follower would depose its leader.
func (m *Machine) wake() { m.sleep = sleep{rousing: m.sleep.rousing} }

// wakeGroup is like wake, but a follower also wakes the other members. The leader then resumes its
// heartbeats. If it has failed, the election timeouts of all followers run out together.
func (m *Machine) wakeGroup() {
	m.sleep = sleep{rousing: m.sleep.rousing || m.sleep.asleep && !m.status.IsLeader}
}

// wakeFor wakes the replica, unless the message is part of falling asleep.
func (m *Machine) wakeFor(msg *received) {
	response := msg.kind == pb.MsgHeartbeatResp || msg.kind == pb.MsgAppResp
	if !m.sleep.asleep || msg.sleeps || response && msg.term == m.status.Term {
		return
	}
	if m.wake(); msg.kind == pb.MsgPreVote {
		m.leaderGone(msg.From) // a leader that campaigns has restarted or stepped down
	}
}

// rouse adds the messages of wakeGroup to out.
func (m *Machine) rouse(out *replication.Ready) {
	if !m.sleep.rousing {
		return
	}
	m.sleep.rousing = false
	for _, r := range m.storage.members.Members {
		if r.Replica != m.opts.Replica {
			out.Early = append(out.Early,
				m.message(&pb.Message{Type: kindWake.Enum(), To: new(uint64(r.Replica)), Term: new(m.status.Term)}))
		}
	}
}
