package txn

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

const (
	// maxRecoveries is the maximum number of recoveries that a node runs concurrently. Further
	// transactions are recovered later.
	maxRecoveries = 256
	// livenessTimeout is how long a coordinator has to confirm that it is still working on an
	// attempt.
	livenessTimeout = 500 * time.Millisecond
	// livenessInterval is how long a node trusts a coordinator's confirmation that it is still
	// working on a transaction. After that time, the node asks again.
	livenessInterval = 250 * time.Millisecond
)

// Recover commits or aborts the transaction that holds a lock, unless its coordinator is still
// working on it. Recover reads the outcome from the transaction's primary range, which decides
// whether the transaction commits. If there is no outcome yet, Recover asks that range to decide.
// It then resolves the locks in all ranges.
//
// Recover does not block, so a store worker can safely call it. If a range does not respond, a
// later call has to finish the recovery.
func (t *Transactions) Recover(h *base.Holder) {
	t.mu.Lock()
	_, known := t.recoveries[h.Attempt]
	begin := !known && len(t.recoveries) < maxRecoveries
	if begin {
		t.recoveries[h.Attempt] = struct{}{}
	}
	t.mu.Unlock()
	if !begin {
		return
	}
	over := func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.recoveries, h.Attempt)
	}
	// Asking the coordinator only spares a slow attempt from being aborted. A recovery is safe even
	// while the coordinator works, because the ranges decide the outcome.
	t.run.AfterFunc(0, func() {
		req := wire.Coordinates{Attempt: h.Attempt}
		t.peers.Call(h.Attempt.Coordinator(), wire.MethodCoordinates, 0, req.Append(nil), livenessTimeout,
			func(_ []byte, err error) {
				if err == nil {
					t.listener.Recovered(observe.Alive)
					t.run.AfterFunc(livenessInterval, over)
					return
				}
				t.run.Background(func() { t.recover(h, over) })
			})
	})
}

// recover commits or aborts the transaction attempt h, and then calls the callback `done`. Before
// that call, it waits until the primary range has deleted the transaction record. A record that was
// left behind would trigger another recovery.
func (t *Transactions) recover(h *base.Holder, done func()) {
	m := twophase.NewRecovery(h)
	reported := false
	over := false
	t.runMachine(context.Background(), m, base.RequestAttempt{}, func(last bool) {
		at, ended := m.Ended()
		if ended && !reported {
			reported = true
			t.reportRecovery(at, m.Unresponsive())
		}
		if !over && (last || m.Unresponsive()) {
			over = true
			done()
		}
	})
}

// reportRecovery counts a recovery that has ended. `at` is its commit timestamp, or 0.
func (t *Transactions) reportRecovery(at base.Timestamp, unanswered bool) {
	if unanswered {
		t.listener.Recovered(observe.Unanswered)
		return
	}
	t.recovered.Add(1)
	if at != 0 {
		t.listener.Recovered(observe.RecoveredCommitted)
	} else {
		t.listener.Recovered(observe.RecoveredAborted)
	}
}

// Recovered returns the number of transactions that this node has committed or aborted on behalf of
// an unresponsive coordinator.
func (t *Transactions) Recovered() uint64 { return t.recovered.Load() }

// setCoordinating records whether this node is currently coordinating an attempt.
func (t *Transactions) setCoordinating(attempt base.Attempt, active bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if active {
		t.coordinating[attempt] = struct{}{}
	} else {
		delete(t.coordinating, attempt)
	}
}

// handleCoordinates serves MethodCoordinates. Another node calls that method before it recovers a
// transaction attempt, to find out whether this node is still coordinating the attempt. If so, the
// call succeeds. Otherwise it fails.
func (t *Transactions) handleCoordinates(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var req wire.Coordinates
	if err := req.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	t.mu.Lock()
	_, own := t.coordinating[req.Attempt]
	t.mu.Unlock()
	if !own {
		done(nil, fault.New(fault.NotFound, "node %d is not coordinating this transaction", t.store.Node()))
		return
	}
	done(nil, nil)
}
