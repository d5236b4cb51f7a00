package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// lazy are commands for which nobody waits: the outcomes of transactions whose clients know them.
// They are appended before the next write, or before a read that looks at their keys, so they need
// no message and no save of their own. Else the next transaction of a client would wait until the
// outcome of its last one is saved.
type lazy struct {
	list []*Proposal
	ends clock.Mono // when they are appended in any case; 0: there are none
}

// lazyWait is how long a lazy command waits for another one at most.
const lazyWait = 5 * time.Millisecond

func (l *lazy) add(now clock.Mono, p *Proposal) {
	if len(l.list) == 0 {
		l.ends = now.Add(lazyWait)
	}
	l.list = append(l.list, p)
}

// change says whether a read of some spans may find something else once the commands are applied.
func (l *lazy) change(read []base.Span) bool {
	return slices.ContainsFunc(l.list, func(p *Proposal) bool {
		writes, all := command.Changes(p.Envelope)
		return all || len(read) == 0 || overlap(writes, read)
	})
}

// mayWait says whether lazy commands may wait: no write waits for their keys, and no consumer for
// their events.
func (o *orderer) mayWait() bool { return !o.r.holds() && len(o.parked) == 0 && o.events == nil }

// appendLazy appends all commands that wait for another one.
func (o *orderer) appendLazy() {
	list := o.lazy.list
	o.lazy = lazy{}
	for _, p := range list {
		o.appendUnstamped(p)
	}
}

// appendUnstamped appends a command without a stamp. Writes behind outcomes of transactions get
// higher stamps than these, or they would be refused when they are applied.
func (o *orderer) appendUnstamped(p *Proposal) {
	o.append(p, 0)
	o.lastStamp = max(o.lastStamp, command.CommitsUpTo(p.Envelope))
}
