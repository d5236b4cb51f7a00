package base

import "bytes"

// Attempt identifies one attempt to commit a transaction over several ranges by two-phase commit.
// One client request may lead to several attempts.
type Attempt struct {
	Expires Timestamp // after this timestamp, no range lets the attempt take locks (prewrite)
	Random  uint64    // 48 random bits, followed by the low 16 bits of the coordinator's node ID
}

// NewAttempt returns a new attempt ID. The caller supplies the random bits.
func NewAttempt(expires Timestamp, coordinator NodeID, random uint64) Attempt {
	return Attempt{Expires: expires, Random: random<<16 | uint64(coordinator)&0xffff}
}

// Coordinator returns the node that coordinates the attempt. An Attempt stores only 16 bits of the
// node ID, so the result may be wrong once node IDs exceed 65,535.
func (a Attempt) Coordinator() NodeID { return NodeID(a.Random & 0xffff) }

// Holder identifies the transaction that holds the lock on a key. It also describes that
// transaction's writes to the range that prewrote the key. That range may have split since.
type Holder struct {
	Attempt Attempt
	// Primary is the lowest key that the transaction writes. The range that contains this key
	// records whether the transaction committed.
	Primary []byte
	Request RequestID // the client request that the attempt executes
	// At is the timestamp of the transaction's prewrite (the first phase of two-phase commit) in
	// that range. The commit timestamp is at least At.
	At    Timestamp
	First []byte // the lowest key that the transaction wrote in that range; also called the anchor
	Last  []byte // the highest key that the transaction wrote in that range
	Key   []byte // the locked key
}

// Clone returns a Holder that shares no memory with h.
func (h *Holder) Clone() Holder {
	c := *h
	c.Primary, c.First, c.Last, c.Key = bytes.Clone(h.Primary), bytes.Clone(h.First), bytes.Clone(h.Last),
		bytes.Clone(h.Key)
	return c
}
