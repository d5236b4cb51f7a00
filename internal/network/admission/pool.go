// Package admission implements admission control. It limits the memory that client requests use,
// the number of concurrent requests, and how long a request may wait. A request for which there is
// no capacity is rejected immediately as busy, so that an overloaded node keeps its throughput. The
// package does not interpret requests.
package admission

import "sync/atomic"

// Pool accounts for one part of the node's memory budget, in bytes. A nil Pool has no limit. It is
// safe for concurrent use.
type Pool struct {
	limit int64
	used  atomic.Int64
}

// NewPool returns a Pool with a capacity of `limit` bytes.
func NewPool(limit int64) *Pool { return &Pool{limit: limit} }

// Take reserves n bytes, and returns false if they are not available.
//
// As an exception, Take accepts any n while at most a quarter of the pool is in use. This lets a
// request run even if it is larger than the pool. Requiring an empty pool would starve such a
// request, because the node's background work always uses a little of the pool.
func (p *Pool) Take(n int) bool {
	if p == nil {
		return true
	}
	if used := p.used.Add(int64(n)); used > p.limit && used-int64(n) > p.limit/4 {
		p.used.Add(int64(-n))
		return false
	}
	return true
}

// Put releases n bytes.
func (p *Pool) Put(n int) {
	if p != nil {
		p.used.Add(int64(-n))
	}
}

// Hold reserves n bytes even if that exceeds the limit. Use it to account for memory that has
// already been allocated.
func (p *Pool) Hold(n int) { p.Put(-n) }

// Full reports whether the pool has no free capacity.
func (p *Pool) Full() bool { return p != nil && p.used.Load() >= p.limit }

// Limit returns the size of the pool in bytes.
func (p *Pool) Limit() int64 { return p.limit }

// Used returns the number of reserved bytes.
func (p *Pool) Used() int64 { return p.used.Load() }
