package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// DiskHealth describes the speed of a node's disk.
type DiskHealth struct {
	// DelayMS is the longest of three durations: the unfinished fsync of the log, the previous one,
	// and the wait of a blocked worker.
	DelayMS uint64
	// SlowForMS is how long that delay has exceeded the election timeout. It is 0 if it does not.
	SlowForMS uint64
	// OnProbation is set if the disk was recently much slower than those of other nodes.
	OnProbation bool
	// Blocked is set if replicas wait for the state store, and so cannot transfer leadership.
	Blocked bool
}

const (
	// hiccupMS is how long a disk may be slow before that counts as a fault.
	hiccupMS = 1500
	// SlowerFactor is how many times longer than its peers a disk must take to count as the
	// outlier. Equal disks differ by up to two, because a write may wait for the previous fsync.
	SlowerFactor = 4
)

// Slow reports whether the disk has been slow for longer than a hiccup.
func (d DiskHealth) Slow() bool { return d.SlowForMS > hiccupMS }

// distrusted reports whether the node should get no more leaders. It keeps those that it
// has, because moving them all would wake its sleeping ranges.
func (d DiskHealth) distrusted() bool { return d.OnProbation || d.Slow() }

// blockedMembers returns the members of a range that count as dead for its hibernation, because
// they are blocked. It returns none if they are not a minority, because no election could help
// then.
func (p *Pass) blockedMembers(d *base.RangeDescriptor) (nodes []base.NodeID) {
	for _, m := range d.Replicas {
		if h := p.hosts[m.Node]; h != nil && h.blocked {
			nodes = append(nodes, m.Node)
		}
	}
	if 2*len(nodes) >= len(d.Replicas) {
		return nil
	}
	return nodes
}

// hasFasterDisk reports whether the disk of another serving replica is much faster than m's stalled
// write. If all disks are slow, an eviction would only reduce the number of copies.
func (c *Chain) hasFasterDisk(m *Member) bool {
	return slices.ContainsFunc(c.Members, func(o Member) bool {
		isPeer := o.Replica != m.Replica && o.canServe()
		return isPeer && SlowerFactor*o.Disk.DelayMS <= m.Report.WaitedMS
	})
}

// failSlowDisks marks a replica for eviction if its disk is slow, and two other serving replicas
// have much faster ones. An idle chain would otherwise notice only when a write hangs.
//
// For a blocked replica, one faster peer is enough. It saves no copy anyway, and it installs no new
// record, so after one, its neighbours' complaints no longer count.
func (c *Chain) failSlowDisks() {
	for i := range c.Members {
		m := &c.Members[i]
		if !m.Disk.Slow() || m.Fails != "" {
			continue
		}
		faster := 0
		for _, o := range c.Members {
			sound := o.healthy() && o.Disk.SlowForMS == 0
			if sound && SlowerFactor*o.Disk.DelayMS <= m.Disk.DelayMS {
				faster++
			}
		}
		needed := 2
		if m.Disk.Blocked {
			needed = 1
		}
		if faster >= needed {
			m.Fails = fmt.Sprintf("the disk of node %d is too slow", m.Node)
		}
	}
}
