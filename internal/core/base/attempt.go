package base

import "bytes"

// Attempt names one try to commit a transaction over several ranges. A request may have several.
type Attempt struct {
	Expires Timestamp // no range prepares it later
	Random  uint64    // the last 16 bits name the node that coordinates it
}

// NewAttempt returns the name of an attempt, made from 64 random bits.
func NewAttempt(expires Timestamp, coordinator NodeID, random uint64) Attempt {
	return Attempt{Expires: expires, Random: random<<16 | uint64(coordinator)&0xffff}
}

// Coordinator returns the node that probably coordinates the attempt. Beyond 65,535 nodes, it may
// be another one.
func (a Attempt) Coordinator() NodeID { return NodeID(a.Random & 0xffff) }

// Holder names the transaction that has locked a key.
type Holder struct {
	Attempt Attempt
	Primary []byte    // the lowest key that it writes; the range of this key knows the outcome
	Request RequestID // that the attempt is for
	At      Timestamp // the stamp of the part that has the lock. The attempt commits at that or later
	First   []byte    // the lowest key of that part, its anchor
	Last    []byte    // the highest one
	Key     []byte    // that is locked
}

// Clone returns a Holder that shares no memory with h.
func (h *Holder) Clone() Holder {
	c := *h
	c.Primary, c.First, c.Last, c.Key = bytes.Clone(h.Primary), bytes.Clone(h.First), bytes.Clone(h.Last),
		bytes.Clone(h.Key)
	return c
}
