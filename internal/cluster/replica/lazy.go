package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// lazyQueue defers commands that no client is waiting for: those that resolve transactions whose
// clients already know the outcome. They are appended just before the next write, or before a read
// of their keys, so they need no replication message or log write of their own. Otherwise a
// client's next transaction would queue behind the log write that resolves its previous one.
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

// mayDeferLazy reports whether lazy commands may be deferred. They may not if the range is holding
// writes, if a write is waiting for a lock, or if the range stores events, for which consumers may
// be waiting.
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
// commits transactions, it raises lastTimestamp to their highest commit timestamp: a later write
// with a lower timestamp would be rejected when applied.
func (l *leaderState) appendWithoutTimestamp(p *Proposal) {
	l.append(p, 0)
	l.lastTimestamp = max(l.lastTimestamp, command.CommitsUpTo(p.Envelope))
}
