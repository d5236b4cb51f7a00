package allocator

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ChainPast is the placement service's in-memory history of one chain during the current term. The
// history only serves to avoid repeating steps. Losing it can slow a change down, but cannot make
// it unsafe.
type ChainPast struct {
	Reason    string // the reason for the last step, or for the current wait
	fences    map[base.ReplicaID]fence
	evictions map[base.ReplicaID][]clock.Mono // the most recent eviction times of each replica
	// followedWriter is the node that was chosen as head because most writes arrived through it. It
	// is 0 if no node was chosen for that reason.
	followedWriter base.NodeID
	lastReorder    clock.Mono // when the write path was last reordered; 0 if never
	// missingSince records when each expected replica was first found missing from its node's
	// reports.
	missingSince map[base.ReplicaID]clock.Mono
}

// ChainPasts holds the history of each chain that placement has visited in this term.
type ChainPasts map[base.RangeID]*ChainPast

// Of returns the history of a chain, creating it if necessary.
func (p ChainPasts) Of(id base.RangeID) *ChainPast {
	if p[id] == nil {
		p[id] = &ChainPast{}
	}
	return p[id]
}

// fence records a request that a replica stop participating in an epoch.
type fence struct {
	epoch  uint64
	reason string
	done   bool // the replica has confirmed that it is fenced
}

const (
	// A replica that was evicted flapEvictions times within flapWindow waits rejoinDelay before it
	// rejoins the write path.
	flapEvictions = 3
	flapWindow    = 10 * time.Minute
	rejoinDelay   = time.Minute
	// reorderInterval is the minimum time between two optional reorderings of a chain.
	reorderInterval = time.Minute
	// missingReplicaTimeout is how long an expected replica may be missing from its node. It gives
	// the node time to apply the split that creates the replica.
	missingReplicaTimeout = 3 * time.Second
)

// missingTooLong records whether an expected replica is missing from its node. It returns true once
// the replica has been missing for missingReplicaTimeout. By then, the node is no longer expected
// to create the replica.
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

// Recall fills in the fields of c that depend on the chain's history. They describe recent
// reordering, fence requests and rejoin delays.
func (p *ChainPast) Recall(c *Chain, now clock.Mono) {
	c.RecentlyReordered = p.lastReorder != 0 && now.Sub(p.lastReorder) < reorderInterval
	for i := range c.Members {
		m := &c.Members[i]
		if f := p.fences[m.Replica]; f.epoch == c.Epoch && f.reason != "" {
			m.Fenced = f.done
			if m.Fails == "" {
				m.Fails = f.reason
			}
		}
		outs := p.evictions[m.Replica]
		m.RejoinDelayed = len(outs) == flapEvictions && now.Sub(outs[0]) < flapWindow &&
			now.Sub(outs[flapEvictions-1]) < rejoinDelay
	}
}

// Decided adds a decision to the chain's history. If the decision contains a new configuration
// record, Decided assumes that the record will be written successfully.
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
			continue // a planned shutdown does not count as flapping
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

// Fenced records that a replica has confirmed a fence request, and is therefore inactive in the
// given epoch.
func (p *ChainPast) Fenced(id base.ReplicaID, epoch uint64) {
	if f, requested := p.fences[id]; requested && f.epoch == epoch {
		f.done = true
		p.fences[id] = f
	}
}
