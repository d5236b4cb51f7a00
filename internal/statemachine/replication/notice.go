package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Notice is an input that a replication state machine receives from its host. The host is the code
// that performs the I/O. Messages from other replicas are not notices. A state machine ignores
// notices that do not apply to its protocol.
type Notice interface{ notice() }

// Tick signals that one tick interval has passed. If the node misses a tick, it does not deliver
// that tick later.
type Tick struct{}

// Campaign asks the replica to campaign for leadership if the range has no leader.
type Campaign struct{}

// HandOver asks the leader to transfer leadership to the replica To, or to any replica if To is 0.
// The request is ignored unless the target can take over immediately. Once the transfer has
// started, Status.Successor is the target.
type HandOver struct{ To base.ReplicaID }

// Retire signals that the node is shutting down, so the replica must not take over leadership.
type Retire struct{}

// PeerGone signals that the process of another replica appears to have exited. It is a hint and may
// be wrong.
type PeerGone struct{ Replica base.ReplicaID }

// Sleep allows a leader whose Status is Idle to make its group sleep. Until is when the host will
// next need the group, or 0 if only a request can cause that.
type Sleep struct{ Until clock.Mono }

// Wake ends the sleep of a replica and of its group.
type Wake struct{}

// SnapshotSent reports the result of sending a snapshot to another replica.
type SnapshotSent struct {
	To base.ReplicaID
	OK bool
}

// Awaited tells the leader that a request is waiting for the followers to apply the log up to
// Index. The leader should notify the followers as soon as that index is committed.
type Awaited struct{ Index uint64 }

// Configure gives a replica a new chain configuration, which the placement service has written to
// the catalogue. The replica installs it only if it is newer than the current one, that is, if it
// has a higher epoch.
type Configure struct{ Configuration }

// Fence asks a chain replica to stop taking part in every chain configuration whose epoch (version
// number) is at most Epoch.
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
func (Sleep) notice()        {}
func (Wake) notice()         {}
