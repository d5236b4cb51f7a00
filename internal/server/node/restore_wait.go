package node

import (
	"context"
	"time"
)

// restoreWaitInterval is how often a node checks whether its cluster still waits for a restore.
const restoreWaitInterval = time.Second

// followRestoreWait returns once the cluster does not wait for a restore. Each request checks that
// too, but an idle node must also learn it, because it could not find out during a later outage.
func (m *member) followRestoreWait(ctx context.Context) {
	log := m.node.opts.Logger
	if m.backups.WaitEnded() {
		if m.node.opts.ForRestore {
			log.Info("--for-restore has no effect, because the cluster already exists")
		}
		return
	}
	log.Info("rejecting applications until a restore has ended", "command", "almanac restore LOCATION --users")
	for m.backups.AwaitsRestore(ctx) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(restoreWaitInterval):
		}
	}
	log.Info("the wait for a restore has ended")
}
