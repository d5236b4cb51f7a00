package store

import (
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// Disk knows how much space the node's disk has left. While that is less than the reserve, the
// ranges that this node orders take no new data; deletes, acks and other commands that free space
// go on, and so do reads. With half the reserve gone, the node's followers stand still too, because
// a write-ahead log that finds no room ends the node. Both end by themselves when there is space
// again. Safe for concurrent use.
//
// The system range is left out: without it nothing could be read, and it hardly grows.
type Disk struct {
	node        base.NodeID
	observe     *observe.Listener
	dropBackups func()                      // gives up space that is only kept for backups
	scarce      atomic.Pointer[fault.Error] // nil while there is space to spare
	full        atomic.Bool                 // followers stand still
}

// Set takes the space that the disk has left now.
func (d *Disk) Set(c allocator.Capacity) {
	var f *fault.Error
	if c.Scarce() {
		f = fault.New(fault.DiskFull,
			"the disk of node %d has %d MiB left and keeps %d MiB in reserve; it takes no new data",
			d.node, c.DiskFree>>20, c.Reserve()>>20).
			WithRemedy("free space on that disk, or delete what is not needed; writes go on by themselves after that")
	}
	full := c.Scarce() && c.DiskFree < c.Reserve()/2
	old, wasFull := d.scarce.Swap(f), d.full.Swap(full)
	if (old == nil) != (f == nil) {
		d.observe.DiskScarce(observe.Space{Scarce: f != nil, Free: c.DiskFree, Reserve: c.Reserve()})
	}
	if old == nil && f != nil || full && !wasFull { // only then, so that a node without space can still be saved
		d.dropBackups()
	}
}

// Scarce returns an error while new data of a range finds no space.
func (d *Disk) Scarce(r base.RangeID) error {
	if f := d.scarce.Load(); f != nil && r != base.SystemRange {
		return f
	}
	return nil
}

// Full returns true while this node's followers of a range stand still. Reads are better asked
// of the orderer then.
func (d *Disk) Full(r base.RangeID) bool { return d.full.Load() && r != base.SystemRange }
