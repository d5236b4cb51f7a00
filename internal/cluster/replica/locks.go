package replica

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// lockRecoveryDelay is how long a transaction over several ranges may have locks until the orderer has it
// ended, if its coordinator does not say that it is alive.
const lockRecoveryDelay = 500 * time.Millisecond

// rebuildTxnTable reads which transactions have locks or records in the range, after the replica got its
// state from elsewhere.
func (r *Replica) rebuildTxnTable() {
	r.txnTable = twophase.TxnTable{}
	if r.state.FeatureLevel < command.TwophaseLevel {
		return
	}
	if err := r.txnTable.Rebuild(r.opts.Engine, r.state.Descriptor.Span); err != nil {
		r.fatal(fmt.Errorf("range %d cannot read its locks: %w", r.id, err))
	}
}

// recoverStaleTxns has transactions ended that are here for long, and forgets those that were aborted long
// ago.
func (l *leaderState) recoverStaleTxns(now clock.Mono) {
	r := l.r
	if r.txnTable.Empty() {
		return
	}
	ms, _ := l.oracleTime(now)
	for _, h := range r.txnTable.Older(base.TimestampAt(ms - lockRecoveryDelay.Milliseconds())) {
		r.env.Recover(&h)
	}
	if r.txnTable.Sweeps(base.TimestampAt(ms)) && !l.sweepingAttempts && !l.splitting() && !r.holds() {
		l.sweepingAttempts = true
		l.proposeInternal(command.Header{Kind: command.KindSweepAttempts, Timed: true}, &twophase.Sweep{}, 0,
			func(command.Result, error) { l.sweepingAttempts = false })
	}
}
