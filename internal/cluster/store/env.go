package store

import (
	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// env implements replica.Env, the node services that replicas use.
type env struct {
	store *Store
	// recorded is what the replica's lead said about the median wall clock when the replica was
	// opened, or nil if there was no lead.
	recorded *medianReport
}

func newEnv(s *Store, st *command.State) env {
	return env{store: s, recorded: recordedMedian(st, s.opts.Clock.Mono())}
}

func (e env) Timestamps(r base.RangeID, n int, token uint64) {
	e.store.oracle.FetchTimestamps(n, func(first base.Timestamp, err error) {
		e.store.Respond(r, replica.TimestampGrant{Token: token, First: first, Err: err})
	})
}

func (e env) OracleAnchor() (ms int64, at clock.Mono, ok bool) { return e.store.oracle.OracleAnchor() }

func (e env) Samples(r base.RangeID, nodes []base.NodeID) {
	o := &e.store.opts
	requestedAt := o.Clock.Mono()
	for _, n := range nodes {
		o.Peers.Call(n, wire.MethodClockSample, r, nil, o.Oracle.Election, func(body []byte, err error) {
			var m wire.ClockSampleReply
			if err == nil {
				err = m.Decode(body)
			}
			_ = e.store.Post(r, replica.ClockSample{
				Node: n, WallMS: m.WallMS, Failed: err != nil, RequestedAt: requestedAt,
			})
		})
	}
}

func (e env) SendSession(r base.RangeID, out dispatch.Batch) {
	if back := e.store.sessions.Send(r, out); back != nil {
		// Ignore the error, which can mean that the replica's mailbox is full. The gateway will
		// notice the missing delivery numbers later, and request those deliveries again.
		_ = e.store.Post(r, back)
	}
}

func (e env) SendSnapshot(m replication.Outgoing) bool {
	return e.store.snapshots.Send(m)
}

func (e env) DurableApplied(r base.RangeID) (uint64, error) {
	mark, ok, err := e.store.state.DurableApplied(r)
	if err != nil || !ok {
		return 0, err
	}
	return mark.Index, nil
}

func (e env) Recover(h *base.Holder) { e.store.opts.Recover(h) }

func (e env) Decide(r base.RangeID) { e.store.opts.Decide(r) }

func (e env) ReleaseKeys(leaseKey []byte) { e.store.opts.ReleaseKeys(leaseKey) }

func (e env) Changed(r base.RangeID, serving bool) { e.store.spans.changes.add(r, serving) }

func (e env) Fatal(err error) { e.store.opts.Fatal(err) }

// snapshotStore adapts Store to the snapshots.Store interface.
type snapshotStore struct{ *Store }

func (h snapshotStore) DiskScarce(r base.RangeID) error { return h.disk.Scarce(r) }
