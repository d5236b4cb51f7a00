package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Collect is one step of MVCC garbage collection (K8). It deletes unreadable old versions from this
// replica's store. It is not a replicated command: each replica collects its own garbage, and uses
// its own applied state to decide which versions are old enough.
type Collect struct {
	// Descriptor is the replica's published range descriptor from the start of the GC pass. The
	// replica publishes a new descriptor after every snapshot, split and protocol change. Those
	// events can bring back versions that the pass has already deleted. If the descriptor has
	// changed, the replica therefore rejects this Collect, which ends the pass.
	Descriptor *base.RangeDescriptor
	Garbage    mvcc.Garbage
	// Counted and Missing correct State.Old, the replica's running total of bytes in superseded
	// versions. Counted is set if this GC pass has measured the true total. Missing is then the
	// true total minus the value of State.Old at the start of the pass, and the replica adds it to
	// State.Old.
	Counted bool
	Missing int64
	Done    func(error) // called once, on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (c *Collect) Reject(cause error) { c.Done(cause) }

// Deadline implements Item.
func (c *Collect) Deadline() clock.Mono { return 0 }

func (c *Collect) deliver(r *Replica, _ clock.Mono) {
	if c.Descriptor != &r.state.Descriptor || r.state.Next != 0 {
		c.Reject(fault.New(fault.Unavailable,
			"cannot delete old versions: range %d has changed since this garbage collection pass began",
			r.id).OnRange(r.id))
		return
	}
	if err := c.commit(r); err != nil {
		r.fatal(fmt.Errorf("range %d cannot delete old versions: %w", r.id, err))
		c.Reject(err)
		return
	}
	c.Done(nil)
}

// commit deletes the garbage and updates State.Old, the total size of superseded versions. Both
// changes are written in one batch (S1).
func (c *Collect) commit(r *Replica) error {
	if c.Counted {
		r.state.Old, r.state.OldEpoch = r.state.Old+c.Missing, r.state.Descriptor.SpanEpoch
	}
	// Do not let State.Old (the size of superseded versions) become negative. The stored value can
	// be too low if the node previously ran a release that did not update it.
	r.state.Old = max(0, r.state.Old-c.Garbage.Bytes)
	batch := r.opts.Engine.NewBatch(false)
	defer batch.Close()
	for _, key := range c.Garbage.Keys {
		if err := batch.Delete(key); err != nil {
			return err
		}
	}
	if err := batch.Set(keys.RangeState(r.id), command.EncodeState(nil, r.state)); err != nil {
		return err
	}
	if err := batch.Commit(false); err != nil {
		return err
	}
	r.opts.Observe.Collected(c.Garbage.Bytes)
	return nil
}
