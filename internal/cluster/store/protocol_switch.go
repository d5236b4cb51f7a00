package store

import (
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// protocolSwitcher implements replica.ProtocolSwitcher, which replicas use to change their
// replication protocol.
type protocolSwitcher struct{ *Store }

// Flush implements replica.ProtocolSwitcher.
func (l *protocolSwitcher) Flush(r base.RangeID) {
	l.flusher.flush(func() { l.Respond(r, replica.Flushed{}) })
}

func (l *protocolSwitcher) Machine(st *command.State, hs replication.HardState) (replica.Machine, error) {
	return l.machine(st, hs, false)
}

// machine creates a Raft or chain replication state machine for a replica. The range descriptor in
// st determines which of the two.
func (l *protocolSwitcher) machine(
	st *command.State, hs replication.HardState, restarted bool,
) (replica.Machine, error) {
	d, o := &st.Descriptor, &l.opts
	newMachine, err := o.Machines.of(d)
	if err != nil {
		return nil, err
	}
	return newMachine(replication.Start{
		Range:         d.Range,
		Replica:       st.Replica,
		Config:        replication.ConfigurationOf(d),
		HardState:     hs,
		Applied:       st.Applied.Index,
		Log:           o.Log.Log(d.Range),
		Lease:         l.lease.of(d.Range),
		Steady:        o.Steady,
		DiskSlow:      l.speed.slow,
		FsyncTime:     l.speed.fsyncTime,
		Flow:          l.flowOf(d.Range),
		FeatureLevel:  l.features.Level,
		Tick:          o.Tick,
		ElectionTicks: o.ElectionTicks,
		Restarted:     restarted,
		Started:       l.begun,
	})
}
