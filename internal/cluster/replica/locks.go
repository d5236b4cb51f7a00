package replica

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// lockRecoveryDelay is how long a two-phase transaction can hold locks before the leader tries to
// recover it. Recovery commits or aborts the transaction, unless the transaction's coordinator
// reports that it is still alive.
const lockRecoveryDelay = 500 * time.Millisecond

// rebuildTxnTable reloads the in-memory table of two-phase transactions from the locks and
// transaction records in the store. It runs whenever the replica's state is replaced: at startup,
// after a snapshot and after a split.
func (r *Replica) rebuildTxnTable() {
	r.txnTable = twophase.TxnTable{}
	if r.state.FeatureLevel < command.TwophaseLevel {
		return
	}
	if err := r.txnTable.Rebuild(r.opts.Engine, r.state.Descriptor.Span); err != nil {
		r.fatal(fmt.Errorf("range %d cannot read its locks: %w", r.id, err))
	}
}

// recoverStaleTxns starts recovery for transactions that have held locks for too long. It also
// proposes a command that deletes the old records of aborted transactions.
func (l *leaderState) recoverStaleTxns(now clock.Mono) {
	r := l.r
	if r.txnTable.Empty() {
		return
	}
	ms, _ := l.oracleTime(now)
	for _, h := range r.txnTable.PreparedBefore(base.TimestampAt(ms - lockRecoveryDelay.Milliseconds())) {
		r.env.Recover(&h)
	}
	if r.txnTable.Sweeps(base.TimestampAt(ms)) && !l.sweepingAttempts && !l.splitting() && !r.holds() {
		l.sweepingAttempts = true
		l.proposeInternal(command.Header{Kind: command.KindSweepAttempts, Timed: true}, &twophase.Sweep{}, 0,
			func(command.Result, error) { l.sweepingAttempts = false })
	}
}
