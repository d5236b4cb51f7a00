package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Collect deletes versions that nobody can read any more from this replica's store (K8). It is no
// command: each replica collects by itself, up to a time that its own state has left behind.
type Collect struct {
	// Of is the descriptor that the replica had published when the pass began. It has another one
	// after each snapshot, split and change of protocol. Then the store may hold versions again
	// that the pass has deleted, so the pass is over.
	Of      *base.RangeDescriptor
	Garbage mvcc.Garbage
	// Counted says that the pass has found out what State.Old was short of.
	Counted bool
	Missing int64
	Done    func(error) // called once, on the worker; it must not block
}

// Reject implements Item.
func (c *Collect) Reject(cause error) { c.Done(cause) }

// Deadline implements Item.
func (c *Collect) Deadline() clock.Mono { return 0 }

func (c *Collect) deliver(r *Replica, _ clock.Mono) {
	if c.Of != &r.state.Descriptor && !plant.On(plant.PassOutlivesSnapshot) || r.state.Next != 0 {
		c.Reject(fault.New(fault.Unavailable, "range %d has changed since the collection of its old versions began",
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

// commit deletes the garbage together with the state record that says what is left (S1).
func (c *Collect) commit(r *Replica) error {
	if c.Counted {
		r.state.Old, r.state.OldEpoch = r.state.Old+c.Missing, r.state.Descriptor.SpanEpoch
	}
	r.state.Old = max(0, r.state.Old-c.Garbage.Bytes) // a binary that did not count may have run for a while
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
