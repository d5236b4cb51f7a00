package raft

import (
	"cmp"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/almanacdb/almanac/internal/core/base"
)

// A planned leadership transfer (handover) targets only a replica that can take over immediately.
// The leader accepts no proposals until the target has become leader or the transfer has timed out.

// handover is the leader's state for its most recent leadership transfer.
type handover struct {
	ticks  int            // ticks since the transfer started
	failed base.ReplicaID // the target of the last transfer that timed out; 0 if none
}

const (
	// handoverTimeoutTicks is the timeout of a leadership transfer, in ticks. It is much longer
	// than an election normally takes.
	handoverTimeoutTicks = 3
	// maxSuccessorLag is the maximum number of entries by which the target of a leadership transfer
	// can lag behind the leader. The leader blocks proposals during the transfer, which lets the
	// target catch up.
	maxSuccessorLag = 1000
)

// handOver starts a leadership transfer to the given replica, or to the best candidate if the ID is
// 0.
func (m *Machine) handOver(wanted base.ReplicaID) {
	if !m.status.IsLeader || m.status.Successor != 0 {
		return
	}
	if to := m.successor(wanted); to != 0 {
		m.handover.ticks = 0
		m.transfer(to)
	}
}

// successor returns the voter that can take over leadership soonest, or 0 if no voter can take over
// now. If `wanted` is not 0, successor considers only that replica. If the last transfer to a
// replica failed, successor picks that replica only as a last resort.
func (m *Machine) successor(wanted base.ReplicaID) (best base.ReplicaID) {
	match := uint64(0)
	// RecentActive alone is not enough, because the Raft library clears it at every quorum check.
	// So also count a follower as active if it has recently acknowledged an append or heartbeat.
	// The time of a sleep does not count.
	activeSince := max(0, cmp.Or(m.sleep.since, m.now).Add(-m.voteLease.length))
	m.node.WithProgress(func(n uint64, typ etcdraft.ProgressType, pr tracker.Progress) {
		id := base.ReplicaID(n)
		switch {
		case id == m.opts.Replica || wanted != 0 && id != wanted || !m.storage.members.stays(id):
		case typ == etcdraft.ProgressTypeLearner || !pr.RecentActive && m.rounds.echoed[id] <= activeSince ||
			m.rounds.declined[id]:
		case pr.State == tracker.StateSnapshot || pr.Match+maxSuccessorLag < m.status.LastIndex:
		case best == 0, best == m.handover.failed, pr.Match > match && id != m.handover.failed:
			best, match = id, pr.Match
		}
	})
	return best
}

// transfer asks another voter to take over leadership. Passing this replica's own ID aborts the
// transfer in progress.
//
// Once a transfer has been requested, this leader stops using its lease for the rest of its term.
// This holds even if the transfer fails, because the target might still start an election.
func (m *Machine) transfer(to base.ReplicaID) {
	_, voter := m.rounds.voters.IDs()[uint64(to)]
	if !m.status.IsLeader || !voter || to == m.opts.Replica && m.status.Successor == 0 {
		return
	}
	m.flush()
	m.rounds.transferred = true
	m.node.TransferLeader(uint64(to))
	m.observe()
}

// watchHandover aborts a leadership transfer that has timed out. It runs on every tick.
func (m *Machine) watchHandover() {
	if !m.status.IsLeader || m.status.Successor == 0 {
		return
	}
	if m.handover.ticks++; m.handover.ticks < handoverTimeoutTicks {
		return
	}
	m.handover.failed = m.status.Successor
	if m.opts.Logger != nil {
		m.opts.Logger.Warn("leadership transfer timed out", "range", m.opts.Range, "replica",
			m.status.Successor)
	}
	m.transfer(m.opts.Replica)
}
