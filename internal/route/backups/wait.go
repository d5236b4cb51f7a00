package backups

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A cluster that is formed for a restore rejects applications, which would otherwise create the
// keyspaces and topics that the restore needs to create. Each node learns of the wait together with
// its identity, and therefore before its first request. A catalogue record ends the wait.

// waitReadTimeout limits the read of that record.
const waitReadTimeout = 2 * time.Second

// WaitEnded reports whether this node already knows that the cluster does not wait for a restore.
func (b *Backups) WaitEnded() bool { return !b.opts.AwaitsRestore || b.sawWaitEnd.Load() }

// AwaitsRestore reports whether the cluster may still wait for a restore. During the wait, each
// call reads the catalogue, so that all nodes serve applications as soon as the restore returns.
func (b *Backups) AwaitsRestore(ctx context.Context) bool {
	if b.WaitEnded() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, waitReadTimeout)
	defer cancel()
	request := wire.ReadRequest{Reads: []wire.Read{{Span: catalogue.RestoreWaitEndedSpan()}}}
	reply, err := b.opts.Router.Read(ctx, request)
	if err == nil && len(reply.Results[0].KVs) > 0 {
		b.sawWaitEnd.Store(true)
	}
	return !b.WaitEnded()
}

// endWait opens the cluster to applications, if it waits for a restore.
func (b *Backups) endWait(ctx context.Context) error {
	if b.WaitEnded() {
		return nil
	}
	put := mvcc.Op{Kind: mvcc.OpPut, Span: catalogue.RestoreWaitEndedSpan()}
	_, _, err := b.opts.Router.Txn(ctx, base.RequestAttempt{}, &mvcc.Txn{Then: []mvcc.Op{put}})
	return err
}

// advanceTime moves the cluster's time past all times in the backup, if the restore may do so.
// It returns once the new time is durable.
func (b *Backups) advanceTime(ctx context.Context, t *Target) error {
	if !t.AdvanceTime {
		return nil
	}
	request := &wire.PlacementRequest{AdvanceTimeMS: t.Restore.Backup.Millis() + maxClockLeadMS + 1}
	for {
		if _, err := b.opts.Router.CallPlacement(ctx, request); err != nil {
			return err
		}
		// A failover can undo the jump until the oracle has issued a timestamp after it.
		now, err := b.opts.Router.FreshTimestamp(ctx)
		if err != nil || now.Millis() >= request.AdvanceTimeMS {
			return err
		}
	}
}
