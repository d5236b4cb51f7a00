package txn

import (
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

const (
	// maxRecoveries is how many transactions of others a node ends at the same time. The others
	// have to wait.
	maxRecoveries = 256
	// livenessTimeout is how long a coordinator may take to say that it is alive.
	livenessTimeout = 500 * time.Millisecond
	// livenessInterval is how long that holds.
	livenessInterval = 250 * time.Millisecond
)

// Recover ends the transaction that holds a lock, unless its coordinator still works on it: it
// finds out whether that is committed, or decides so, and tells all ranges. It does not wait for
// the end, and may be called by a worker. A recovery that gets no answer leaves the rest to the
// next one.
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

// recover plays a recovery, and calls done at its end. That is when the primary has forgotten the
// attempt: before that, its range would have it recovered once more.
func (t *Transactions) recover(h *base.Holder, done func()) {
	m, reported, over := twophase.NewRecovery(h), false, false
	t.runMachine(m, base.RequestAttempt{}, func(last bool) {
		at, ended := m.Ended()
		if ended && !reported {
			reported = true
			if !m.Unresponsive() {
				t.recovered.Add(1)
			}
			switch {
			case m.Unresponsive():
				t.listener.Recovered(observe.Unanswered)
			case at != 0:
				t.listener.Recovered(observe.RecoveredCommitted)
			default:
				t.listener.Recovered(observe.RecoveredAborted)
			}
		}
		if !over && (last || m.Unresponsive()) {
			over = true
			done()
		}
	})
}

// Recovered returns how many transactions this node has ended whose coordinators were silent.
func (t *Transactions) Recovered() uint64 { return t.recovered.Load() }

// setCoordinating notes whether this node coordinates an attempt.
func (t *Transactions) setCoordinating(attempt base.Attempt, active bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if active {
		t.coordinating[attempt] = struct{}{}
	} else {
		delete(t.coordinating, attempt)
	}
}

// handleCoordinates answers another node that has waited for an attempt.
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
		done(nil, fault.New(fault.NotFound, "node %d does not work on this transaction", t.store.Node()))
		return
	}
	done(nil, nil)
}
