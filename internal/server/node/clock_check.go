package node

import (
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// maxOracleLead is how far the cluster's time may be ahead of its clocks before that is a problem.
// Failovers and slow clock samples cause leads of up to an election timeout.
const maxOracleLead = 5 * time.Second

// checkClock compares this node's wall clock with the median in the response to a heartbeat. The
// oracle cannot do that for all nodes, because it samples only the voters of the system range.
func (m *member) checkClock(sentMS int64, median *wire.MedianClock) {
	m.clock.acceptClusterTime(m.store.Timestamps().OracleTime())
	if median == nil {
		return
	}
	offset := provenOffsetMS(sentMS, m.clock.WallMS(), median)
	if max(offset, -offset) <= m.node.opts.MaxClockOffset.Milliseconds() {
		offset = 0
	}
	m.node.clockErrorMS.Store(offset)
}

// provenOffsetMS returns the part of a clock's offset that no delay can explain. The median was
// computed between the clock's two readings.
func provenOffsetMS(sentMS, receivedMS int64, median *wire.MedianClock) int64 {
	if sentMS > median.LatestMS {
		return sentMS - median.LatestMS
	}
	return min(receivedMS-median.EarliestMS, 0)
}

// clockError returns how far the node's wall clock is ahead, or 0 if its offset is tolerable.
// That includes a jump that the node ignores.
func (n *Node) clockError() time.Duration {
	ms := n.clockErrorMS.Load()
	if m := n.currentMember(); m != nil {
		ms += m.clock.guard.ignoredJumpMS()
	}
	return time.Duration(ms) * time.Millisecond
}

// currentMember returns nil until the node belongs to a cluster.
func (n *Node) currentMember() *member {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.member
}

// clockProblems reports this node's wrong clock, and the lead of the oracle if it runs here.
func (m *member) clockProblems() (list []string) {
	if ms := m.clock.guard.ignoredJumpMS(); ms != 0 {
		list = append(list, fmt.Sprintf("the clock of node %d %s", m.store.Node(), jumpText(ms)))
	}
	if m.node.opts.Development != nil {
		return list // Its time jumps on purpose.
	}
	if offset := time.Duration(m.node.clockErrorMS.Load()) * time.Millisecond; offset != 0 {
		direction := "ahead of"
		if offset < 0 {
			direction = "behind"
		}
		list = append(list, fmt.Sprintf(
			"the clock of node %d is %v %s the other clocks; check its time synchronization",
			m.store.Node(), offset.Abs().Round(10*time.Millisecond), direction))
	}
	switch v := m.store.Replica(base.SystemRange); {
	case v == nil || v.Oracle == nil:
	case v.Oracle.Disputed:
		list = append(list, disputeText(v.Oracle.Clocks))
	case v.Oracle.Ahead > maxOracleLead:
		list = append(list, fmt.Sprintf(
			"the cluster's time is %v ahead of its clocks, so events that are scheduled for a certain time are "+
				"rejected or fall due early; correct the clocks if they are behind, and otherwise stop all "+
				"nodes for that long",
			v.Oracle.Ahead.Round(time.Second)))
	}
	return list
}

// disputeText names all sampled clocks, because any of them may be the wrong one.
func disputeText(clocks []oracle.VoterClock) string {
	var nodes []string
	var earliest, latest time.Duration
	for _, c := range clocks {
		if c.Known {
			nodes = append(nodes, fmt.Sprintf("node %d", c.Node))
			earliest, latest = min(earliest, c.Ahead), max(latest, c.Ahead)
		}
	}
	return fmt.Sprintf("the clocks of %s disagree by %v; check the time synchronization of each",
		strings.Join(nodes, " and "), (latest - earliest).Round(10*time.Millisecond))
}
