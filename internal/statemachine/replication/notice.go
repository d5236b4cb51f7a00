package replication

import "github.com/almanacdb/almanac/internal/core/base"

// Notice is an input from the host to a replication state machine, other than a message from
// another replica. A state machine ignores notices that do not apply to its protocol.
type Notice interface{ notice() }

// Tick signals that one tick interval has passed. The host does not make up for missed ticks.
type Tick struct{}

// Campaign asks the replica to campaign for leadership if the range has no leader.
type Campaign struct{}

// HandOver asks the leader to transfer leadership to To, or to any replica if To is 0. The transfer
// starts only if the target can take over immediately, and Status.Successor then names it.
// Otherwise nothing happens.
type HandOver struct{ To base.ReplicaID }

// Retire signals that the node is shutting down, so the replica must not take over leadership.
type Retire struct{}

// PeerGone signals that the process of another replica appears to have exited. It is a hint and may
// be wrong.
type PeerGone struct{ Replica base.ReplicaID }

// SnapshotSent reports the result of sending a snapshot to another replica.
type SnapshotSent struct {
	To base.ReplicaID
	OK bool
}

// Awaited signals that a request is waiting for followers to apply up to Index, so they should be
// notified without delay when it is committed.
type Awaited struct{ Index uint64 }

// Configure delivers a chain configuration that placement has written. The replica installs it if
// its epoch is higher than the current one.
type Configure struct{ Configuration }

// Fence asks a chain replica to stop participating in Epoch and all earlier epochs.
type Fence struct{ Epoch uint64 }

func (Tick) notice()         {}
func (Awaited) notice()      {}
func (Configure) notice()    {}
func (Fence) notice()        {}
func (Campaign) notice()     {}
func (HandOver) notice()     {}
func (Retire) notice()       {}
func (PeerGone) notice()     {}
func (SnapshotSent) notice() {}
