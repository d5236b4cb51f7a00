package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Item is anything that is queued in a replica's mailbox: a request, a response to one of the
// replica's own requests, or a notification from the node. The replica's worker goroutine delivers
// the items. The method Reject completes a request with an error.
type Item interface {
	scheduler.Item
	// Deadline returns when the caller stops waiting, or 0 if it waits indefinitely.
	Deadline() clock.Mono
	// deliver handles the item. It runs on the worker that owns r.
	deliver(r *Replica, now clock.Mono)
}

// notice is embedded in items whose sender expects no response.
type notice struct{}

// Reject implements Item.
func (notice) Reject(error) {}

// Deadline implements Item.
func (notice) Deadline() clock.Mono { return 0 }

// Message is a message from another replica of the range.
type Message replication.Message

// Reject implements Item. It drops the message, because the replication protocol resends lost
// messages.
func (m *Message) Reject(error) {}

// Deadline implements Item.
func (m *Message) Deadline() clock.Mono { return 0 }

func (m *Message) deliver(r *Replica, now clock.Mono) {
	if err := step(r, now, replication.Message(*m)); err != nil {
		r.opts.Logger.Debug("replication message rejected", "range", r.id, "from", m.From, "err", err)
	}
}

// step passes a message to the replica's replication protocol. It rejects a message that was sent
// before the range last changed its protocol.
func step(r *Replica, now clock.Mono, m replication.Message) error {
	if epoch := r.opts.Log.ProtocolEpoch(); epoch != nil && m.Epoch < epoch.Epoch {
		return fault.New(fault.Conflict, "the replication message has epoch %d, but the range changed its "+
			"replication protocol at the later epoch %d", m.Epoch, epoch.Epoch)
	}
	return r.machine.Step(now, m)
}

// Campaign asks the replica to try to become leader, unless the range already has one.
type Campaign struct{ notice }

func (Campaign) deliver(r *Replica, now clock.Mono) { r.machine.Notice(now, replication.Campaign{}) }

// Configure tells a replica which protocol and members the placement service has recorded for its
// range. If the replica is waiting to change its protocol, it then starts the new protocol.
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

// Fence asks a chain replica to stop participating in all chain configurations up to the given
// epoch. An epoch is the version number of a configuration. Visible.Place shows when the replica
// has durably recorded the request.
type Fence struct {
	notice
	Epoch uint64
}

func (f Fence) deliver(r *Replica, now clock.Mono) {
	r.machine.Notice(now, replication.Fence{Epoch: f.Epoch})
}

// expire rejects the requests whose deadline has passed and returns the others, reusing the slice.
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
