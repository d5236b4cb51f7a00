package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// lazyQueue are commands for which nobody waits: the outcomes of transactions whose clients know them.
// They are appended before the next write, or before a read that looks at their keys, so they need
// no message and no save of their own. Else the next transaction of a client would wait until the
// outcome of its last one is saved.
type lazyQueue struct {
	list     []*Proposal
	deadline clock.Mono // when they are appended in any case; 0: there are none
}

// maxLazyDelay is how long a lazy command waits for another one at most.
const maxLazyDelay = 5 * time.Millisecond

func (l *lazyQueue) add(now clock.Mono, p *Proposal) {
	if len(l.list) == 0 {
		l.deadline = now.Add(maxLazyDelay)
	}
	l.list = append(l.list, p)
}

// affects says whether a read of some spans may find something else once the commands are applied.
func (l *lazyQueue) affects(read []base.Span) bool {
	return slices.ContainsFunc(l.list, func(p *Proposal) bool {
		writes, all := command.Changes(p.Envelope)
		return all || len(read) == 0 || overlap(writes, read)
	})
}

// mayDeferLazy says whether lazy commands may wait: no write waits for their keys, and no consumer for
// their events.
func (l *leaderState) mayDeferLazy() bool {
	return !l.r.holds() && len(l.lockWaiters) == 0 && l.events == nil
}

// appendLazy appends all commands that wait for another one.
func (l *leaderState) appendLazy() {
	list := l.lazy.list
	l.lazy = lazyQueue{}
	for _, p := range list {
		l.appendWithoutTimestamp(p)
	}
}

// appendWithoutTimestamp appends a command without a stamp. Writes behind outcomes of transactions get
// higher stamps than these, or they would be refused when they are applied.
func (l *leaderState) appendWithoutTimestamp(p *Proposal) {
	l.append(p, 0)
	l.lastTimestamp = max(l.lastTimestamp, command.CommitsUpTo(p.Envelope))
}
