package chain

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// kind is the type of a message. The values are sent on the wire; never renumber them.
type kind byte

const (
	// These messages travel toward the tail. The tail also sends them to replicas that are catching
	// up.
	kindAppend   kind = 1 // carries the entries that follow Prev, and the sender's progress
	kindInvite   kind = 2 // the sender has installed a new configuration, and asks for a kindHello
	kindSnapshot kind = 3 // describes a snapshot whose files were transferred separately
	// Sent toward the head:
	kindHello kind = 4 // requests entries; Prev is the last entry of the sender's log
	kindAck   kind = 5 // the sender's log matches the head's up to Prev.Index
)

// body is the chain-specific part of a replication.Message.
type body struct {
	kind  kind
	reply bool // the receiver must acknowledge even if its state has not changed
	// saved is a log index that is set only in kindAppend messages. Every replica from the head to
	// the sender has persisted the log up to this index.
	saved  uint64
	commit uint64 // the sender's commit index
	rounds
}

// rounds lets the head and the tail of a chain confirm that they still have their roles. To do so,
// one end sends its current time to the other end, which echoes it back. This exchange is called a
// round, and the time identifies it.
//
// The field `round` holds the most recent round of the end from which the message comes. The field
// `echo` repeats the round of the end to which the message travels.
type rounds struct{ round, echo clock.Mono }

// merge raises r.round and r.echo to the argument's values, if those are higher. It reports whether
// r changed.
func (r *rounds) merge(by rounds) bool {
	was := *r
	r.round, r.echo = max(r.round, by.round), max(r.echo, by.echo)
	return *r != was
}

// maxBody is the length of the longest encoded body: kind, flag and four numbers.
const maxBody = 2 + 4*binary.MaxVarintLen64

func (b *body) append(to []byte) []byte {
	to = codec.AppendBool(append(to, byte(b.kind)), b.reply)
	return codec.AppendNumbers(to, b.saved, b.commit, uint64(b.round), uint64(b.echo))
}

// decode parses a body that body.append has encoded. It returns false if the input is malformed.
func (b *body) decode(from []byte) bool {
	r := codec.NewReader(from)
	b.kind, b.reply = kind(r.Byte()), r.Bool()
	b.saved, b.commit = r.Uvarint(), r.Uvarint()
	b.round, b.echo = clock.Mono(r.Uvarint()), clock.Mono(r.Uvarint())
	return r.End("a chain message") == nil
}

// received is an incoming message together with its decoded body.
type received struct {
	*replication.Message
	body
}
