package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// lazyQueue delays lazy commands, so that they can share a replication message and a log write with
// other commands. A lazy command resolves the locks of a transaction whose client already knows the
// outcome, so no client waits for it.
//
// The leader appends the queued commands just before the next write, or before a read of their
// keys. If it appended them at once, their log write would delay the client's next transaction.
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

// affects reports whether any of the queued commands could change the result of reading the given
// spans. An empty list of spans means all keys.
func (l *lazyQueue) affects(read []base.Span) bool {
	return slices.ContainsFunc(l.list, func(p *Proposal) bool {
		writes, all := command.Changes(p.Envelope)
		return all || len(read) == 0 || overlap(writes, read)
	})
}

// mayDeferLazy reports whether the leader is allowed to delay lazy commands, which are commands
// that no client waits for. It must append them immediately in these cases:
//   - The range's writes are paused.
//   - A write is waiting for a lock.
//   - The range stores events. Consumers might be waiting for events that a lazy command commits.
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

// appendWithoutTimestamp appends a command that needs no new timestamp from the oracle.
//
// Such a command can still commit transactions, at timestamps that they obtained earlier.
// l.lastTimestamp must therefore rise to the highest of those timestamps. Otherwise the leader
// could append a later write with a lower timestamp, and the state machine would reject that write.
func (l *leaderState) appendWithoutTimestamp(p *Proposal) {
	l.append(p, 0)
	l.lastTimestamp = max(l.lastTimestamp, command.CommitsUpTo(p.Envelope))
}
