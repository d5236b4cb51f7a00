package store

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// newest asks a node for a barrier that a lease alone confirms.
func (m *member) newest(within time.Duration) error {
	_, err := await(m.c.t, func(done func([]byte, error)) {
		m.peers.Call(m.id, wire.MethodReadIndex, base.DefaultRange, (&wire.ReadIndex{Newest: true}).Append(nil),
			within, done)
	})
	return err
}

// A machine is suspended, and the cluster continues without it. On many systems the monotonic clock
// stops during suspension, but the lease must expire regardless.
func TestALeaderThatWakesServesNothingUnderItsOldLease(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "1")
	m := c.leader(base.DefaultRange)
	poll.True(t, "a leader with a lease", func() bool {
		m = c.leader(base.DefaultRange)
		return m.newest(time.Second) == nil
	})
	c.isolate(m.id, true)
	m.asleep.Add(int64(time.Minute))
	if err := m.newest(300 * time.Millisecond); err == nil {
		t.Error("a leader that slept for a minute served a read without asking anybody")
	} else if k := fault.KindOf(err); k != fault.Deadline && k != fault.NotLeader {
		t.Errorf("the read was answered: %v", err)
	}
	c.isolate(m.id, false)
	c.put("a", "2")
	m.wants("a", "2")
}
