// Package replication is the language between a machine that replicates a log and its host. The
// machine returns effects: entries to save, messages to send, entries to apply. The host carries
// them out and gives notice of events. Nothing here depends on the protocol.
package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
)

// HardState is the part of its state that a replica must remember besides its log.
type HardState struct {
	Term   uint64
	Commit uint64
	// Body is the protocol's own memory of Term, in an encoding of its own. It is
	// empty if the protocol never saved anything in Term, or if that was lost.
	Body string
}

// SnapshotMeta names the state that a snapshot holds: everything up to Mark.
type SnapshotMeta struct {
	Mark   base.LogMark
	Config Configuration
}

// Message is one replication message from one replica of a range to another.
type Message struct {
	Range    base.RangeID
	From, To base.ReplicaID
	Node     base.NodeID // of From, as the receiver's node knows it
	Protocol base.Protocol
	Epoch    uint64 // the configuration epoch that the sender is in
	// Prev is the mark of the entry before Entries. In a message without entries the protocol
	// may use it for another mark.
	Prev     base.LogMark
	Entries  []base.Entry
	Snapshot *SnapshotMeta // set if the message follows the files of a snapshot
	// Body is the protocol's own part; the protocol's package encodes and decodes it.
	Body []byte
}

// Outgoing is a message to be sent.
type Outgoing struct {
	Node    base.NodeID // where the installed configuration places the receiver; 0: nowhere
	Message Message
}

// Ready is all that a group's machine wants done since the last time. The host installs
// Snapshot, sends Early, and hands Committed to apply; it says with Applied that this was
// done. If Save is set it also saves HardState and Entries, sends Late once they are
// durable, and then tells the machine with Saved. Saves end in the order of their Readys,
// and the machine may be asked for the next Ready before they do.
type Ready struct {
	HardState HardState // zero if unchanged
	Entries   []base.Entry
	Snapshot  *SnapshotMeta // to be installed before Entries are saved
	// Save asks for a call of Saved. Even with nothing to save, it comes after the saves
	// before it, because messages in Late may depend on their data.
	Save bool
	// MustSync is false when nothing but the commit index changed; then no save is
	// needed for its own sake (S4).
	MustSync  bool
	Early     []Outgoing // may leave before the save
	Late      []Outgoing // votes, and acknowledgements of appends: only after the save
	Committed []base.Entry
}
