package replication

import "github.com/almanacdb/almanac/internal/core/base"

// Notice is news from a host to its machine, besides the messages of other replicas. A
// machine ignores a notice that means nothing to its protocol.
type Notice interface{ notice() }

// Tick says that one tick passed. A host does not make up for late ticks.
type Tick struct{}

// Stand asks the replica to order, if no other one does.
type Stand struct{}

// HandOver asks the orderer to let another replica order: To, or any if that is 0. The
// machine asks only a replica that can take over at once; Status names it. If there is none,
// nothing happens.
type HandOver struct{ To base.ReplicaID }

// Retire says that the node is about to stop: the replica must not begin to order any more.
type Retire struct{}

// PeerGone says that the process of another replica no longer runs, as far as the host can
// see.
type PeerGone struct{ Replica base.ReplicaID }

// SnapshotSent says how the transfer of a snapshot to another replica ended.
type SnapshotSent struct {
	To base.ReplicaID
	OK bool
}

// Awaited says that somebody waits for other replicas to apply up to an index, so that they should
// soon hear that it is committed.
type Awaited struct{ Index uint64 }

// Configure says that placement wrote a new record of a chain: the replica installs the
// configuration, if its epoch is higher than the installed one.
type Configure struct{ Configuration }

// Fence asks a chain's replica to take no part in the configuration of Epoch, nor in earlier ones.
type Fence struct{ Epoch uint64 }

func (Tick) notice()         {}
func (Awaited) notice()      {}
func (Configure) notice()    {}
func (Fence) notice()        {}
func (Stand) notice()        {}
func (HandOver) notice()     {}
func (Retire) notice()       {}
func (PeerGone) notice()     {}
func (SnapshotSent) notice() {}
