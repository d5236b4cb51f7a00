package replica

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// locksLast is how long a transaction over several ranges may have locks until the orderer has it
// ended, if its coordinator does not say that it is alive.
const locksLast = 500 * time.Millisecond

// readBook reads which transactions have locks or records in the range, after the replica got its
// state from elsewhere.
func (r *Replica) readBook() {
	r.book = twophase.TxnTable{}
	if r.state.FeatureLevel < command.TwophaseLevel {
		return
	}
	if err := r.book.Rebuild(r.opts.Engine, r.state.Descriptor.Span); err != nil {
		r.fatal(fmt.Errorf("range %d cannot read its locks: %w", r.id, err))
	}
}

// endOld has transactions ended that are here for long, and forgets those that were aborted long
// ago.
func (o *orderer) endOld(now clock.Mono) {
	r := o.r
	if r.book.Empty() {
		return
	}
	ms, _ := o.oracleTime(now)
	for _, h := range r.book.Older(base.TimestampAt(ms - locksLast.Milliseconds())) {
		r.env.Recover(&h)
	}
	if r.book.Sweeps(base.TimestampAt(ms)) && !o.forgetting && !o.splitting() && !r.holds() {
		o.forgetting = true
		o.order(command.Header{Kind: command.KindSweepAttempts, Timed: true}, &twophase.Sweep{}, 0,
			func(command.Result, error) { o.forgetting = false })
	}
}
