package simtest

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// holdTime returns how long a message asks a node to hold its ranges for a backup; 0 if it does
// not.
func holdTime(m *wire.Message) time.Duration {
	var ask wire.BackupHold
	if m.Call == nil || m.Call.Method != wire.MethodBackupHold || wire.Decode(m.Call.Body, &ask) != nil {
		return 0
	}
	return time.Duration(ask.DurationMS) * time.Millisecond
}

// lateSnapshot has a node of the next backup take its snapshot later than the others, perhaps only
// once its hold has ended.
func (m *nemesis) lateSnapshot(*node) {
	m.w.tracef("nemesis: a node will be late for the next backup")
	m.w.set(&trap{
		is: func(msg *wire.Message) bool { return holdTime(msg) > 0 },
		strike: func(at *node, from base.NodeID) {
			m.slow(from, at.id, false)
			m.healLater(500*time.Millisecond, time.Second)
		},
	})
}
