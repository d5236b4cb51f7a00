package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// lazyQueue defers the commands that resolve transactions whose clients already know the outcome.
// No client waits for these commands. They are appended just before the next write, or before a
// read of their keys, so they need no replication message or log write of their own. Without the
// deferral, a client's next transaction would queue behind the log write that resolves its previous
// transaction.
type lazyQueue struct {
	list     []*Proposal
	deadline clock.Mono // when the commands are appended at the latest; 0 if the queue is empty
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

// mayDeferLazy reports whether lazy commands may be deferred. They must be appended immediately in
// these cases:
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

// appendWithoutTimestamp appends a command that needs no timestamp from the oracle. If the command
// commits transactions, lastTimestamp is raised to their highest commit timestamp. This keeps the
// leader from appending a later write with a lower timestamp, which the state machine would reject.
func (l *leaderState) appendWithoutTimestamp(p *Proposal) {
	l.append(p, 0)
	l.lastTimestamp = max(l.lastTimestamp, command.CommitsUpTo(p.Envelope))
}
