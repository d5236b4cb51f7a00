package raft

import (
	"encoding/binary"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// body is raft's own part of a message.
type body struct {
	kind pb.MessageType
	term uint64
	// commit is the sender's commit index, as far as the receiver holds the log.
	commit uint64
	hint   uint64 // in a refusal of an append: up to where the logs may be equal
	// round is the sender's monotonic send time on a leader's messages (appends,
	// heartbeats). In the answers it is the highest round that the sender has handled in the
	// term. 0 means none. Leases are counted from it.
	round    clock.Mono
	reject   bool
	transfer bool // this vote is asked for because a leader wished it
	// declines says, in an answer to a leader, that the sender would not take leadership over
	// now: it restarted a moment ago, or its node stops.
	declines bool
}

// Flags of an encoded body. On the wire; never renumber.
const (
	isReject = 1 << iota
	isTransfer
	isDeclining
	knownFlags = 1<<iota - 1
)

// maxBody is the length of the longest encoded body: type, flags and four numbers.
const maxBody = 2 + 4*binary.MaxVarintLen64

func (b *body) append(to []byte) []byte {
	flags := byte(0)
	if b.reject {
		flags |= isReject
	}
	if b.transfer {
		flags |= isTransfer
	}
	if b.declines {
		flags |= isDeclining
	}
	to = append(to, byte(b.kind), flags)
	for _, n := range [...]uint64{b.term, b.commit, b.hint, uint64(b.round)} {
		to = binary.AppendUvarint(to, n)
	}
	return to
}

// decode reads an encoding by append; it returns false for any other bytes.
func (b *body) decode(from []byte) bool {
	r := codec.NewReader(from)
	b.kind = pb.MessageType(r.Byte())
	flags := r.Byte()
	b.reject, b.transfer, b.declines = flags&isReject != 0, flags&isTransfer != 0, flags&isDeclining != 0
	b.term, b.commit, b.hint, b.round = r.Uvarint(), r.Uvarint(), r.Uvarint(), clock.Mono(r.Uvarint())
	return flags <= knownFlags && r.End("a message of raft") == nil
}

// received is a message whose body is decoded.
type received struct {
	*replication.Message
	body
}
