package raft

import (
	"encoding/binary"

	pb "go.etcd.io/raft/v3/raftpb"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// body is the Raft-specific part of a replication.Message.
type body struct {
	kind pb.MessageType
	term uint64
	// commit is the sender's commit index, but at most the last index that the receiver has in its
	// log. In a pre-vote and its response, commit and hint are the index and term of a commit mark.
	commit uint64
	// In a rejection of an append, hint is the highest index at which the logs may match. If
	// `sleeps` is set, it is the length of the sleep in nanoseconds, or 0 if that has no limit.
	hint uint64
	// round is a time on the leader's monotonic clock, from which leader leases are measured. 0
	// means none.
	//
	// The leader sets it to the send time of each append and heartbeat. In its responses, a
	// follower echoes the highest value that it has received in the current term.
	round    clock.Mono
	reject   bool
	transfer bool // the vote request is part of a leadership transfer
	// declines tells the leader that the sender would not accept a leadership transfer now. The
	// sender sets it in responses if it has just restarted or its node is shutting down.
	declines bool
	sleeps   bool // this heartbeat is the leader's last one before it sleeps
}

// Flags of an encoded body. The values are sent on the wire; never renumber them.
const (
	isReject = 1 << iota
	isTransfer
	isDeclining
	isSleeping
	knownFlags = 1<<iota - 1
)

// maxBody is the length of the longest encoded body: type, flags and four numbers.
const maxBody = 2 + 4*binary.MaxVarintLen64

func (b *body) append(to []byte) []byte {
	flags := codec.Flag(isReject, b.reject) | codec.Flag(isTransfer, b.transfer) |
		codec.Flag(isDeclining, b.declines) | codec.Flag(isSleeping, b.sleeps)
	to = append(to, byte(b.kind), flags)
	for _, n := range [...]uint64{b.term, b.commit, b.hint, uint64(b.round)} {
		to = binary.AppendUvarint(to, n)
	}
	return to
}

// decode parses a body that body.append encoded. It returns false if the input is malformed.
func (b *body) decode(from []byte) bool {
	r := codec.NewReader(from)
	b.kind = pb.MessageType(r.Byte())
	flags := r.Byte()
	b.reject, b.transfer, b.declines = flags&isReject != 0, flags&isTransfer != 0, flags&isDeclining != 0
	b.sleeps = flags&isSleeping != 0
	b.term, b.commit, b.hint, b.round = r.Uvarint(), r.Uvarint(), r.Uvarint(), clock.Mono(r.Uvarint())
	return flags <= knownFlags && r.End("a Raft message") == nil
}

// received is a message whose body is decoded.
type received struct {
	*replication.Message
	body
}
