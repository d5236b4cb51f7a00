// Package snapshots transfers the state of a range between nodes, for new replicas and for
// followers that are too far behind to catch up from the log. It manages both outgoing and incoming
// transfers, and is independent of the replication protocol.
package snapshots

import (
	"log/slog"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Options configure Snapshots.
type Options struct {
	Node      base.NodeID
	Clock     clock.Clock
	States    *statestore.Store
	Peers     *rpc.Peers
	Transport transport.Transport
	// Memory is the memory pool for outgoing snapshots.
	Memory *admission.Pool
	// After runs a callback on another goroutine after a delay. The callback is allowed to block.
	After   func(time.Duration, func())
	Logger  *slog.Logger
	Observe *observe.Listener
}

// Store is the part of a node's replica store that snapshot transfers use.
type Store interface {
	// Replica returns the state that this node's replica of a range exposes to other goroutines. It
	// returns nil if there is no such replica.
	Replica(r base.RangeID) *replica.Visible
	// Submit queues an item for a range's replica. If the item cannot be queued, Submit rejects it.
	Submit(r base.RangeID, item replica.Item)
	// Respond delivers a response that a replica is waiting for. It queues the response even if the
	// replica's mailbox is full.
	Respond(r base.RangeID, item replica.Item)
	// DiskScarce returns an error if there is too little disk space to accept new data for a range.
	DiskScarce(r base.RangeID) error
	// Expect returns an error if this node cannot accept a snapshot now to create the replica with
	// the given ID. st is the range state that the snapshot contains.
	Expect(st *command.State, id base.ReplicaID) error
	// Begin creates the replica with the given ID from a fully received snapshot. If the replica
	// cannot be created, Begin discards the snapshot's files.
	Begin(st *command.State, id base.ReplicaID, files replica.Installer)
}

// Snapshots sends and receives range snapshots. It is safe for concurrent use.
type Snapshots struct {
	opts     Options
	store    Store
	incoming arrivals

	sent, received rateLimiter
}

// fileTimeout is the timeout of the call that transfers one snapshot file.
const fileTimeout = 30 * time.Second

// New returns a Snapshots and registers its RPC handler.
func New(o Options, of Store) *Snapshots {
	s := &Snapshots{opts: o, store: of}
	s.incoming.ranges = make(map[base.RangeID]*incoming)
	o.Peers.Handle(wire.MethodSnapshotFile, func(from base.NodeID, c *wire.Call, done rpc.Done) {
		o.After(0, func() {
			err := s.receive(from, c)
			// A rival must neither use up the bandwidth of the live transfer, nor try again at
			// once.
			delay := fileRetryDelay
			if err != errRival {
				delay = s.received.take(o.Clock.Mono(), len(c.Body))
			}
			o.After(delay, func() { done(nil, err) })
		})
	})
	o.Peers.Handle(wire.MethodSnapshotKeepalive, func(from base.NodeID, c *wire.Call, done rpc.Done) {
		var m wire.SnapshotKeepalive
		err := wire.Decode(c.Body, &m)
		if err == nil {
			s.incoming.keepAlive(o.Clock.Mono(), c.Range, from, m.ID)
		}
		done(nil, err)
	})
	return s
}

// Limit sets the node's snapshot bandwidth in bytes per second, separately for sending and
// receiving. 0 means no limit.
func (s *Snapshots) Limit(bytes uint64) {
	s.sent.limit(bytes)
	s.received.limit(bytes)
}
