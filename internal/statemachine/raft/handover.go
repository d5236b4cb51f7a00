package raft

import (
	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/almanacdb/almanac/internal/core/base"
)

// A planned change of leader asks only a replica that can take over at once. The leader
// appends nothing until that one leads, or until it has waited too long for it.

// handover is a leader's memory of the replica that it asked last.
type handover struct {
	ticks  int            // since it was asked
	failed base.ReplicaID // a replica that did not take over when it was asked; 0: none
}

const (
	// handoverTimeoutTicks is how many ticks a successor has: far more than a vote takes.
	handoverTimeoutTicks = 3
	// maxSuccessorLag is how many entries a successor may lack when it is asked; it gets them while
	// nothing is appended.
	maxSuccessorLag = 1000
)

// handOver asks a replica to take over: the one that is wanted, or any if that is 0.
func (m *Machine) handOver(wanted base.ReplicaID) {
	if !m.status.IsLeader || m.status.Successor != 0 {
		return
	}
	if to := m.successor(wanted); to != 0 {
		m.handover.ticks = 0
		m.transfer(to)
	}
}

// successor returns the voter that can take over soonest, or the wanted one if it can; 0 if
// none can. One that failed to when it was asked last is tried after the others.
func (m *Machine) successor(wanted base.ReplicaID) (best base.ReplicaID) {
	match := uint64(0)
	// Upstream forgets with every check of its quorum which replicas answered lately.
	activeSince := max(0, m.now.Add(-m.voteLease.length))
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

// transfer asks another voter to take leadership over. With this replica's own id it calls off the
// transfer that is under way. From the first request on this leader holds no lease for the rest of
// its term, whether the transfer succeeds or not: a voter that was asked may still stand.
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

// watchHandover calls a transfer off that takes too long. It runs with every tick.
func (m *Machine) watchHandover() {
	if !m.status.IsLeader || m.status.Successor == 0 {
		return
	}
	if m.handover.ticks++; m.handover.ticks < handoverTimeoutTicks {
		return
	}
	m.handover.failed = m.status.Successor
	if m.opts.Logger != nil {
		m.opts.Logger.Warn("a replica did not take its range over", "range", m.opts.Range, "replica",
			m.status.Successor)
	}
	m.transfer(m.opts.Replica)
}
