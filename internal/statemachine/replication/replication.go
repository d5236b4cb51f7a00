// Package replication defines the interface between a log replication protocol and its host. The
// protocol is Raft or chain replication, and both use the same types. The host is the replica that
// performs the I/O.
//
// As in etcd's Raft library, the protocol is a state machine that returns its work in a Ready. That
// work consists of entries to persist, messages to send and entries to apply. The host does the
// work, and informs the protocol of events through Notices.
package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
)

// HardState is the state that a replica must persist in addition to its log.
type HardState struct {
	Term   uint64
	Commit uint64
	// Body is protocol-specific state that belongs to the current term, such as Raft's vote. The
	// protocol defines its encoding. Body is empty if the protocol has saved nothing in this term,
	// or if the saved state was lost.
	Body string
}

// SnapshotMeta describes a snapshot of a range's state. Mark is the index and term of the last log
// entry that the snapshot includes.
type SnapshotMeta struct {
	Mark   base.LogMark
	Config Configuration
}

// Message is one replication message from one replica of a range to another.
type Message struct {
	Range    base.RangeID
	From, To base.ReplicaID
	Node     base.NodeID // the sender's node, as identified by the receiving node
	Protocol base.Protocol
	Epoch    uint64 // the sender's configuration epoch
	// Prev is the index and term of the log entry that precedes Entries. In a message without
	// entries, the protocol may use Prev to refer to another log entry.
	Prev     base.LogMark
	Entries  []base.Entry
	Snapshot *SnapshotMeta // set if this message follows the files of a snapshot; describes that snapshot
	// Body is the protocol-specific part, which the protocol's package encodes and decodes.
	Body []byte
}

// Outgoing is a message to be sent.
type Outgoing struct {
	Node    base.NodeID // the receiver's node according to the current configuration; 0 if unknown
	Message Message
	// Urgent is set if the message may overtake those that carry entries (O2).
	Urgent bool
}

// Ready is the work that the replication protocol has accumulated since the previous Ready. The
// host is the replica that performs this work.
//
// The host installs Snapshot, sends the messages in Early, applies the entries in Committed, and
// then calls Applied. If Save is set, the host also persists HardState and Entries. Once they are
// durable, it sends the messages in Late and calls Saved.
//
// Saves are asynchronous. The host can fetch the next Ready while saves are in flight, but it must
// complete the saves in order.
type Ready struct {
	HardState HardState // zero if unchanged
	Entries   []base.Entry
	Snapshot  *SnapshotMeta // to be installed before Entries are saved
	// Save tells the host to persist HardState and Entries, and then to call Saved. Even if there
	// is nothing to write, the host must wait for all earlier saves. The messages in Late may
	// depend on the data of those saves.
	Save bool
	// MustSync is true if the save must be synced to disk. It is false if only the commit index
	// changed, because the commit index need not be durable (S4).
	MustSync  bool
	Early     []Outgoing // messages that may be sent before the save
	Late      []Outgoing // messages to send only after the save, such as votes and append acknowledgements
	Committed []base.Entry
}
