package relay

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A path is checked only while a request on it has no response, or while it is a detour. Silence is
// counted in checks, and not by the clock, so a node that was paused does not blame its peers.
const (
	checkInterval = 200 * time.Millisecond

	// After so many checks without a message from the peer, the node:
	probeAfter       = 2  // probes the current path
	searchAfter      = 4  // also probes other paths
	unreachableAfter = 9  // reports the peer as unreachable
	backOffAfter     = 12 // probes only once per backoffInterval, and only if it has sent more

	backoffInterval = 2 * time.Second
	// switchAfter is the number of checks for which the current path must stay silent after another
	// has responded. A peer that was paused responds on all paths at once.
	switchAfter = 2
	// An echo that takes several checks suggests overload, so the wait grows up to maxSwitchAfter.
	maxSwitchAfter = 12
	// A check that is later than maxLateness is skipped, but only maxSkipped times in a row.
	maxLateness = checkInterval / 10
	maxSkipped  = 4
	// searchWidth is the number of relays that one check tries.
	searchWidth = 2

	// A detour ends when the direct link has passed recoveryRounds rounds of probes in a row.
	recoveryRounds = 3
	checksPerRound = 5

	// Probes omit the later classes, because the probes of 0.5.0 do.
	probedClasses = uint8(transport.ClassBulk) + 1
)

// silence is the state of a path on which a request has had no response.
type silence struct {
	checks   int
	probedAt clock.Mono
	switchIn int         // checks left until the node takes the path through `via`; 0 if it has found none
	via      base.NodeID // 0 for the direct link
}

// recovery is the state of the direct link during a detour.
type recovery struct {
	checks int
	echoed [probedClasses]bool // in this round; each class has a connection of its own
	passed int                 // consecutive rounds in which all classes have echoed
}

// Seek checks the path to a peer although this node has nothing to send.
func (r *Relay) Seek(id base.NodeID) {
	if id != r.opts.Node {
		r.await(r.peer(id))
	}
}

// await notes that a peer should send something soon.
func (r *Relay) await(p *peer) {
	p.awaiting.Store(true)
	r.arm()
}

func (r *Relay) arm() {
	if !r.armed.Load() && r.armed.CompareAndSwap(false, true) {
		due := r.opts.Clock.Mono().Add(checkInterval)
		r.opts.After(checkInterval, func() { r.checkAll(due) })
	}
}

func (r *Relay) checkAll(due clock.Mono) {
	if r.closed.Load() {
		return
	}
	r.armed.Store(false)
	// A node whose timers are late is late with its messages too, and probes would add to its load.
	if r.opts.Clock.Mono().Sub(due) > maxLateness && r.skipped.Add(1) <= maxSkipped {
		r.arm()
		return
	}
	r.skipped.Store(0)
	nodes := r.opts.Nodes()
	for _, id := range nodes {
		p := r.peer(id)
		if next, ok := r.check(p, nodes); ok {
			r.adopt(p, next)
		}
	}
}

// check probes the paths to a peer as necessary. It returns true if the node should take another.
func (r *Relay) check(p *peer, nodes []base.NodeID) (next path, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	current, s := *p.path.Load(), &p.silence
	if current.via != 0 && r.directLinkRecovered(p) {
		return path{epoch: current.epoch + 1}, true
	}
	if p.heard.Swap(false) {
		*s = silence{}
	}
	needed := p.awaiting.Swap(false)
	switch now := r.opts.Clock.Mono(); {
	case s.switchIn > 0:
		s.switchIn--
		r.arm()
		return path{current.epoch + 1, s.via}, s.switchIn == 0
	case s.checks == 0 && !needed:
	case s.checks < backOffAfter, needed && now.Sub(s.probedAt) >= backoffInterval:
		s.checks++
		s.probedAt = now
		r.search(p, current, nodes)
		r.arm()
	}
	return path{}, false
}

// search probes a silent path, and then its alternatives. The caller must hold p.mu.
func (r *Relay) search(p *peer, current path, nodes []base.NodeID) {
	checks := p.silence.checks
	if checks < probeAfter {
		return
	}
	// The probes take the classes in turn, so that they do not all wait behind one large message.
	r.probe(p, current, transport.Class((checks-probeAfter)%int(probedClasses)))
	if checks < searchAfter {
		return
	}
	relays := slices.DeleteFunc(slices.Clone(nodes), func(id base.NodeID) bool {
		return id == r.opts.Node || id == p.id || id == current.via
	})
	first := (checks - searchAfter) * searchWidth
	for i := range min(searchWidth, len(relays)) {
		r.probe(p, path{via: relays[(first+i)%len(relays)]}, transport.ClassCalls)
	}
}

// directLinkRecovered keeps probing the direct link during a detour, and reports whether it works
// reliably again. The caller must hold p.mu.
func (r *Relay) directLinkRecovered(p *peer) bool {
	r.arm()
	c := &p.recovery
	c.checks++
	if c.checks%checksPerRound != 0 {
		return false
	}
	c.passed++
	for class := range probedClasses {
		if !c.echoed[class] {
			c.passed = 0
		}
		c.echoed[class] = false
		r.probe(p, path{}, transport.Class(class))
	}
	return c.passed == recoveryRounds
}

// echoed notes that the path of an echo works in both directions.
func (p *peer) echoed(e *wire.Envelope) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if e.Via == p.path.Load().via {
		return
	}
	if e.Via == 0 && e.Class < probedClasses {
		p.recovery.echoed[e.Class] = true
	}
	if s := &p.silence; s.checks >= searchAfter && s.switchIn == 0 {
		s.via = e.Via
		s.switchIn = min(switchAfter*(1+s.checks-searchAfter), maxSwitchAfter)
	}
}

func (r *Relay) unreachable(id base.NodeID) bool {
	p := r.peer(id)
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.silence.checks >= unreachableAfter && !p.heard.Load()
}
