// Package snapshots carries the state of a range from one node to another: to a new replica, and to
// a follower that is too far behind. It owns the snapshots under way in both directions. It refuses
// to know how a range keeps its logs equal.
package snapshots

import (
	"log/slog"
	"sync/atomic"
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
	// Memory is the share that snapshots on their way to other nodes take from.
	Memory *admission.Pool
	// After runs work that may block, after a time and off the caller's goroutine.
	After   func(time.Duration, func())
	Logger  *slog.Logger
	Observe *observe.Listener
}

// Store is a node's set of replicas, as far as snapshots need it.
type Store interface {
	// Replica describes the replica of a range here; nil if there is none.
	Replica(r base.RangeID) *replica.Visible
	// Submit hands an item to a range's replica, or refuses the item.
	Submit(r base.RangeID, item replica.Item)
	// Respond hands a replica the answer that it waits for, even if its mailbox is full.
	Respond(r base.RangeID, item replica.Item)
	// DiskScarce returns an error while the disk has no space for new data of a range.
	DiskScarce(r base.RangeID) error
	// Expect says why a replica that is not here can't begin with a snapshot now; nil if it can.
	Expect(st *command.State, id base.ReplicaID) error
	// Begin makes a complete snapshot a replica that is not here, or aborts it.
	Begin(st *command.State, id base.ReplicaID, files replica.Installer)
}

// Snapshots sends and receives snapshots. Safe for concurrent use.
type Snapshots struct {
	opts     Options
	store    Store
	last     atomic.Uint64 // number of a snapshot sent
	incoming arrivals

	sent, received rateLimiter
}

// fileTimeout bounds how long one file of a snapshot may take.
const fileTimeout = 30 * time.Second

// New returns Snapshots, which answer other nodes from now on.
func New(o Options, of Store) *Snapshots {
	s := &Snapshots{opts: o, store: of}
	s.incoming.ranges = make(map[base.RangeID]*incoming)
	o.Peers.Handle(wire.MethodSnapshotFile, func(from base.NodeID, c *wire.Call, done rpc.Done) {
		o.After(0, func() {
			err := s.receive(from, c)
			o.After(s.received.take(o.Clock.Mono(), len(c.Body)), func() { done(nil, err) })
		})
	})
	return s
}

// Limit sets how many bytes of snapshots the node sends, and how many it receives, in a second.
func (s *Snapshots) Limit(bytes uint64) {
	s.sent.limit(bytes)
	s.received.limit(bytes)
}
