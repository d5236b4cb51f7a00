package chain

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// kind is a type of message. On the wire; never renumber.
type kind byte

const (
	// Down the chain, and from the tail to syncing replicas:
	kindAppend   kind = 1 // entries that follow Prev, and what the sender knows
	kindInvite   kind = 2 // the sender has entered the epoch and asks for a hello
	kindSnapshot kind = 3 // announces files that came apart
	// Up the chain:
	kindHello kind = 4 // asks for what follows; Prev is where the sender's log ends
	kindAck   kind = 5 // Prev.Index is up to where the sender's log equals the head's
)

// body is a chain's own part of a message.
type body struct {
	kind  kind
	reply bool // the receiver is to acknowledge even if it has nothing new to say
	// saved is, in an append, up to where everyone from the head to the sender has saved the log.
	saved  uint64
	commit uint64 // the sender's
	rounds
}

// rounds are what passes along the chain to confirm its ends. Down go the head's latest round and
// the echo of the tail's, up go the tail's latest round and the echo of the head's. A round is the
// time at which its end sent it.
type rounds struct{ round, echo clock.Mono }

// merge takes over what is newer, and says whether anything is.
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

// decode reads an encoding by append; it returns false for any other bytes.
func (b *body) decode(from []byte) bool {
	r := codec.NewReader(from)
	b.kind, b.reply = kind(r.Byte()), r.Bool()
	b.saved, b.commit = r.Uvarint(), r.Uvarint()
	b.round, b.echo = clock.Mono(r.Uvarint()), clock.Mono(r.Uvarint())
	return r.End("a message of a chain") == nil
}

// received is a message whose body is decoded.
type received struct {
	*replication.Message
	body
}
