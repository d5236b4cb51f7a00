package allocator

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ChainPast is what the current placement leader remembers about one chain. It exists only in
// memory, and its only purpose is to avoid repeating reconfiguration steps. Losing it can slow a
// reconfiguration down, but cannot make it unsafe.
type ChainPast struct {
	Reason    string // why the last reconfiguration step was taken, or why the next one has to wait
	fences    map[base.ReplicaID]fence
	evictions map[base.ReplicaID][]clock.Mono // when each replica was recently evicted from the chain
	// followedWriter is the node that was made head of the chain because most writes entered the
	// cluster there. It is 0 if the head was not chosen for that reason.
	followedWriter base.NodeID
	lastReorder    clock.Mono // when the chain's members were last reordered; 0 if never
	// missingSince records, for each replica that a node should have but does not report, when it
	// was first found missing.
	missingSince map[base.ReplicaID]clock.Mono
}

// ChainPasts holds the history of each chain, by range ID. It includes only chains that the current
// placement leader has examined.
type ChainPasts map[base.RangeID]*ChainPast

// Of returns the history of a chain, creating it if necessary.
func (p ChainPasts) Of(id base.RangeID) *ChainPast {
	if p[id] == nil {
		p[id] = &ChainPast{}
	}
	return p[id]
}

// fence records a request that a replica stop taking part in one configuration of its chain. The
// field `epoch` identifies that configuration.
type fence struct {
	epoch  uint64
	reason string
	done   bool // the replica has confirmed that it stopped taking part in the epoch
}

const (
	// A flapping replica must wait for rejoinDelay before it rejoins the chain. A replica is
	// flapping if it was evicted flapEvictions times within flapWindow.
	flapEvictions = 3
	flapWindow    = 10 * time.Minute
	rejoinDelay   = time.Minute
	// reorderInterval is the minimum time between two optional reorderings of a chain.
	reorderInterval = time.Minute
	// missingReplicaTimeout is how long the placement service waits for a node to report a replica
	// that it should have. If a split creates the replica, the node needs this time to apply the
	// split.
	missingReplicaTimeout = 3 * time.Second
)

// missingTooLong tracks a replica that a node should have but does not report. It returns true once
// the replica has been missing for missingReplicaTimeout. The placement service then assumes that
// the node will not create the replica on its own.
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

// Recall copies what is known from the chain's history into c:
//   - whether the chain was reordered recently
//   - which replicas were asked to stop participating (fenced)
//   - which replicas must wait before they rejoin
func (p *ChainPast) Recall(c *Chain, now clock.Mono) {
	c.RecentlyReordered = p.lastReorder != 0 && now.Sub(p.lastReorder) < reorderInterval
	for i := range c.Members {
		m := &c.Members[i]
		if f := p.fences[m.Replica]; f.epoch == c.Epoch && f.reason != "" {
			m.Fenced = m.Fenced || f.done
			if m.Fails == "" {
				m.Fails = f.reason
			}
		}
		outs := p.evictions[m.Replica]
		m.RejoinDelayed = len(outs) == flapEvictions && now.Sub(outs[0]) < flapWindow &&
			now.Sub(outs[flapEvictions-1]) < rejoinDelay
	}
}

// Decided adds a reconfiguration decision to the chain's history. If the decision includes a new
// configuration, Decided assumes that the write of that configuration will succeed.
func (p *ChainPast) Decided(c *Chain, d Decision, now clock.Mono) {
	if p.fences == nil {
		p.fences = make(map[base.ReplicaID]fence)
		p.evictions = make(map[base.ReplicaID][]clock.Mono)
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
	before := writePath(&replication.Configuration{Members: c.replicas()})
	after := writePath(d.Record)
	sameReplica := func(a, b base.ReplicaDescriptor) bool { return a.Replica == b.Replica }
	if len(before) == len(after) && !slices.EqualFunc(before, after, sameReplica) {
		p.lastReorder = now
	}
}

// Fenced records that a replica has confirmed a fence request. The replica has thereby stopped
// taking part in the chain configuration with the given epoch.
func (p *ChainPast) Fenced(id base.ReplicaID, epoch uint64) {
	if f, requested := p.fences[id]; requested && f.epoch == epoch {
		f.done = true
		p.fences[id] = f
	}
}
