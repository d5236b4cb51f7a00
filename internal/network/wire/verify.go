package wire

import "github.com/almanacdb/almanac/internal/core/base"

// Verify asks a node to verify all its files now. The caller polls by repeating it with the same
// ID.
type Verify struct{ ID uint64 }

// Verification is the response to Verify.
type Verification struct {
	Done         bool
	Bytes, Total uint64         // how much of its files the node has verified
	Damaged      []base.RangeID // see Heartbeat.Damaged
}
