package allocator

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ChainPast is what placement remembers of a chain's steps in its term. If it forgets that, the
// chain only takes more steps.
type ChainPast struct {
	Reason         string // the reason of the last step, or of the wait since
	fences         map[base.ReplicaID]fence
	evictions      map[base.ReplicaID][]clock.Mono // when a replica was put out, the last few times
	followedWriter base.NodeID                     // where the head went because most writes came from there; 0: it did not
	lastReorder    clock.Mono                      // when the order of the write path last changed; 0: never
	missingSince   map[base.ReplicaID]clock.Mono   // since when nodes that should have these replicas report none
}

// ChainPasts are those of the chains that placement has looked at in its term.
type ChainPasts map[base.RangeID]*ChainPast

// Of returns what placement remembers of a chain.
func (p ChainPasts) Of(id base.RangeID) *ChainPast {
	if p[id] == nil {
		p[id] = &ChainPast{}
	}
	return p[id]
}

// fence is a request that a replica take no part in an epoch.
type fence struct {
	epoch  uint64
	reason string
	done   bool // the replica has answered that it does not
}

const (
	// A replica that was put out flapEvictions times within flapWindow joins only after it has
	// rested.
	flapEvictions = 3
	flapWindow    = 10 * time.Minute
	rejoinDelay   = time.Minute
	// reorderInterval is the time between two changes of a chain's order that no replica needs.
	reorderInterval = time.Minute
	// missingReplicaTimeout is how long a node may take to apply the split that makes its replica.
	missingReplicaTimeout = 3 * time.Second
)

// missingTooLong notes whether a node has no replica although it should, and says whether it surely makes
// none any more.
func (p *ChainPast) missingTooLong(id base.ReplicaID, missing bool, now clock.Mono) bool {
	if !missing {
		delete(p.missingSince, id)
		return false
	}
	if p.missingSince == nil {
		p.missingSince = make(map[base.ReplicaID]clock.Mono)
	}
	if p.missingSince[id] == 0 {
		p.missingSince[id] = now
	}
	return now.Sub(p.missingSince[id]) >= missingReplicaTimeout
}

// Recall adds to what is known of a chain what its steps were.
func (p *ChainPast) Recall(c *Chain, now clock.Mono) {
	c.Still = p.lastReorder != 0 && now.Sub(p.lastReorder) < reorderInterval
	for i := range c.Members {
		m := &c.Members[i]
		if f := p.fences[m.Replica]; f.epoch == c.Epoch && f.reason != "" {
			m.Fenced = f.done
			if m.Fails == "" {
				m.Fails = f.reason
			}
		}
		outs := p.evictions[m.Replica]
		m.Quiescent = len(outs) == flapEvictions && now.Sub(outs[0]) < flapWindow &&
			now.Sub(outs[flapEvictions-1]) < rejoinDelay
	}
}

// Decided remembers a step of a chain. A record counts once it is written.
func (p *ChainPast) Decided(c *Chain, d Decision, now clock.Mono) {
	if p.fences == nil {
		p.fences, p.evictions = make(map[base.ReplicaID]fence), make(map[base.ReplicaID][]clock.Mono)
	}
	p.Reason = d.Reason
	if d.Fence.Replica != 0 {
		p.fences[d.Fence.Replica] = fence{epoch: c.Epoch, reason: d.Reason}
	}
	if d.Record == nil {
		return
	}
	clear(p.fences)
	for _, m := range c.leaving(d.Record) {
		if m.Stops {
			continue // somebody wants that
		}
		outs := append(p.evictions[m.Replica], now)
		p.evictions[m.Replica] = slices.Clone(outs[max(0, len(outs)-flapEvictions):])
	}
	before, after := writePath(&replication.Configuration{Members: c.replicas()}), writePath(d.Record)
	if len(before) == len(after) && !slices.EqualFunc(before, after, func(a, b base.ReplicaDescriptor) bool {
		return a.Replica == b.Replica
	}) {
		p.lastReorder = now
	}
}

// Fenced remembers a replica's answer that it takes no part in an epoch.
func (p *ChainPast) Fenced(id base.ReplicaID, epoch uint64) {
	if f, requested := p.fences[id]; requested && f.epoch == epoch {
		f.done = true
		p.fences[id] = f
	}
}
