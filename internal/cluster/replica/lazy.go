package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// lazyQueue delays lazy commands. A lazy command resolves a transaction whose client already knows
// the outcome, so no client waits for it. The leader appends the queued commands just before the
// next write, or before a read of their keys. They can then share a replication message and a log
// write with other commands. Without the delay, a client's next transaction would have to wait for
// the log write that resolves its previous transaction.
type lazyQueue struct {
	list     []*Proposal
	deadline clock.Mono // the time by which the leader must append the commands; 0 if the queue is empty
}

// maxLazyDelay is the longest time for which a lazy command is deferred.
const maxLazyDelay = 5 * time.Millisecond

func (l *lazyQueue) add(now clock.Mono, p *Proposal) {
	if len(l.list) == 0 {
		l.deadline = now.Add(maxLazyDelay)
	}
	l.list = append(l.list, p)
}

// affects reports whether any deferred command may affect a read of the given spans. An empty list
// means all keys.
func (l *lazyQueue) affects(read []base.Span) bool {
	return slices.ContainsFunc(l.list, func(p *Proposal) bool {
		writes, all := command.Changes(p.Envelope)
		return all || len(read) == 0 || overlap(writes, read)
	})
}

// mayDeferLazy reports whether the leader may delay lazy commands, which are commands that no
// client waits for. The leader must append them immediately in these cases:
//   - The range's writes are paused.
//   - A write is waiting for a lock.
//   - The range stores events, so consumers may be waiting for the command.
func (l *leaderState) mayDeferLazy() bool {
	return !l.r.holds() && len(l.lockWaiters) == 0 && l.events == nil
}

// appendLazy appends all deferred commands.
func (l *leaderState) appendLazy() {
	list := l.lazy.list
	l.lazy = lazyQueue{}
	for _, p := range list {
		l.appendWithoutTimestamp(p)
	}
}

// appendWithoutTimestamp appends a command that needs no timestamp from the oracle. Such a command
// may still commit transactions that already have commit timestamps. The function raises
// lastTimestamp to the highest of those timestamps. Otherwise the leader could append a later write
// with a lower timestamp, which the state machine would reject.
func (l *leaderState) appendWithoutTimestamp(p *Proposal) {
	l.append(p, 0)
	l.lastTimestamp = max(l.lastTimestamp, command.CommitsUpTo(p.Envelope))
}
