package node

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
)

// rejectedPollsShownFor is how long the status mentions a rejected poll.
const rejectedPollsShownFor = time.Minute

// notePollRejected records that the HTTP API had no slot for a poll or a stream.
func (n *Node) notePollRejected() {
	n.listener.Busy(observe.Polls)
	now := time.Now()
	n.pollRejectedAt.Store(&now)
}

// rejectedPollsProblem returns "" unless the node has recently rejected a poll or a stream.
func (m *member) rejectedPollsProblem() string {
	last := m.node.pollRejectedAt.Load()
	if last == nil || time.Since(*last) > rejectedPollsShownFor {
		return ""
	}
	return fmt.Sprintf("node %d has rejected polls or streams over HTTP in the last minute, because too many "+
		"were open; spread the clients over more nodes, or raise a limit of open files that is below 65536",
		m.store.Node())
}
