package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Item is mail that a worker hands to its replica: a request, an answer to a request of the
// replica's own, or news of the node. Refuse answers a request: nothing was done for it.
type Item interface {
	scheduler.Item
	// Deadline returns when the caller stops waiting; 0: never.
	Deadline() clock.Mono
	// deliver is called in a turn of the worker that owns r.
	deliver(r *Replica, now clock.Mono)
}

// notice is embedded in items that nobody waits for.
type notice struct{}

// Reject implements Item.
func (notice) Reject(error) {}

// Deadline implements Item.
func (notice) Deadline() clock.Mono { return 0 }

// Message is a message from another replica of the range.
type Message replication.Message

// Reject implements Item: a message that is lost is sent again.
func (m *Message) Reject(error) {}

// Deadline implements Item.
func (m *Message) Deadline() clock.Mono { return 0 }

func (m *Message) deliver(r *Replica, now clock.Mono) {
	if err := step(r, now, replication.Message(*m)); err != nil {
		r.opts.Logger.Debug("replication message refused", "range", r.id, "from", m.From, "err", err)
	}
}

// step gives a replica's machine a message of this life.
func step(r *Replica, now clock.Mono, m replication.Message) error {
	if epoch := r.opts.Log.ProtocolEpoch(); epoch != nil && m.Epoch < epoch.Epoch && !plant.On(plant.OldLife) {
		return fault.New(fault.Conflict, "it is from before the range changed its protocol")
	}
	return r.machine.Step(now, m)
}

// Campaign asks the replica to order, if no other one does.
type Campaign struct{ notice }

func (Campaign) deliver(r *Replica, now clock.Mono) { r.machine.Notice(now, replication.Stand{}) }

// Configure tells the replica of the record of its range.
type Configure struct {
	notice
	Protocol      base.Protocol
	Configuration replication.Configuration
}

func (c Configure) deliver(r *Replica, now clock.Mono) {
	_, member := c.Configuration.Member(r.state.Replica)
	if member && r.switching.durable && r.switching.next == nil && c.Protocol == r.state.Next &&
		c.Configuration.Epoch > r.state.Descriptor.ConfigEpoch {
		r.switching.prepareNext(&logstore.ProtocolEpoch{Protocol: c.Protocol, Configuration: c.Configuration})
		return
	}
	r.machine.Notice(now, replication.Configure{Configuration: c.Configuration})
}

// Fence asks the replica to take no part in the chain of an epoch, nor in earlier ones. Visible
// says when that is sure.
type Fence struct {
	notice
	Epoch uint64
}

func (f Fence) deliver(r *Replica, now clock.Mono) {
	r.machine.Notice(now, replication.Fence{Epoch: f.Epoch})
}

// expire refuses the requests whose deadline passed, and returns the others in the same
// slice.
func expire[T Item](list []T, now clock.Mono, cause func(T) *fault.Error) []T {
	return slices.DeleteFunc(list, func(q T) bool {
		late := q.Deadline() != 0 && q.Deadline() <= now
		if late {
			q.Reject(cause(q))
		}
		return late
	})
}

func rejectAll[T Item](list []T, cause error) {
	for _, q := range list {
		q.Reject(cause)
	}
}
