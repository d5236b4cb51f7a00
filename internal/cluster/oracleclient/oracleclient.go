// Package oracleclient fetches timestamps from the timestamp oracle for all components of a node.
// It batches requests, but never adds a request to a fetch that is already in flight. Every
// timestamp therefore comes from a fetch that began after the timestamp was requested (K3, T4).
//
// The package also caches a recent reading of the oracle's clock, together with the local time at
// which it arrived. This pair is called the anchor. It gives a lower bound on the oracle's current
// time without a round trip.
package oracleclient

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Options configure a Fetcher.
type Options struct {
	Node  base.NodeID
	Clock clock.Clock
	Peers *rpc.Peers
	// Leader returns the node that leads the system range, according to this node's replica of that
	// range. It returns 0 if the leader is unknown or this node has no such replica.
	Leader func() base.NodeID
	// Witness returns this node's replica of the system range and its term, or the zero value.
	// It may be nil.
	Witness func() wire.Witness
	// SystemNodes returns the nodes that were last known to hold replicas of the system range.
	SystemNodes func() []base.NodeID
	// Fetched receives how long the oldest request of each fetch has waited. It may be nil.
	Fetched func(time.Duration)
}

// Fetcher fetches timestamps from the timestamp oracle. It is safe for concurrent use.
type Fetcher struct {
	opts     Options
	requests coalesce.Queue[struct{}, request]
	received atomic.Uint64 // the highest timestamp that a fetch has begun with

	mu       sync.Mutex
	hint     base.NodeID // the likely leader: the last node that responded or that an error named
	redirect base.NodeID // the leader named by the last error, to be tried next; 0 if none
	failures int         // number of consecutive failed fetches; selects the next node to try
	stale    base.NodeID // what Options.Leader returned when a search ended at another node; 0 if none
	servedAt clock.Mono  // when the last successful fetch ended
	anchorMS int64       // a recent reading of the oracle's clock, in ms since 1970
	anchorAt clock.Mono

	// client identifies this process in request IDs. The value is unique because it is a timestamp
	// that the oracle issued to this process.
	client  uint64
	number  uint64     // the Number field of the most recently issued request ID
	renewed clock.Mono // when the most recent refresh of anchorMS started
}

type request struct {
	n    int
	at   clock.Mono
	done func(base.Timestamp, error)
}

// MaxBatch is the maximum number of timestamps in one call of FetchTimestamps.
const MaxBatch = oracle.MaxBatch / base.TimestampStep

const (
	// maxFetches limits the number of fetches in flight. With two, a new request does not have to
	// wait for the current fetch to return.
	maxFetches   = 2
	fetchTimeout = 500 * time.Millisecond
)

// New returns a Fetcher. The Fetcher does not know the timestamp oracle's time until its first
// fetch completes.
func New(o Options) *Fetcher {
	if o.Witness == nil {
		o.Witness = func() wire.Witness { return wire.Witness{} }
	}
	f := &Fetcher{opts: o}
	f.requests.Senders = maxFetches
	f.requests.Weigh, f.requests.Limit = func(r request) int { return r.n }, MaxBatch
	return f
}

// FetchTimestamps fetches n consecutive multiples of base.TimestampStep, all higher than any
// timestamp issued before the call. The callback `done` receives the first of them, and must not
// block.
func (f *Fetcher) FetchTimestamps(n int, done func(first base.Timestamp, err error)) {
	if f.requests.Add(struct{}{}, request{n, f.opts.Clock.Coarse(), done}) {
		f.fetch()
	}
}

// Issued reports whether this node has proof that the oracle has reached a timestamp (K5). The
// extrapolated OracleTime is no such proof, because a failover can set the oracle's clock back.
func (f *Fetcher) Issued(ts base.Timestamp) bool { return uint64(ts) <= f.received.Load() }

// OracleAnchor returns this node's cached reading of the timestamp oracle's clock, in ms since
// 1970. It also returns the local time at which the reading arrived. If there is no reading yet,
// OracleAnchor returns false and starts a fetch in the background.
func (f *Fetcher) OracleAnchor() (ms int64, at clock.Mono, ok bool) {
	f.withOracleTime(func(int64) { ms, at, ok = f.anchorMS, f.anchorAt, true })
	return ms, at, ok
}

// anchorTTL is the age at which the cached reading of the oracle's clock is refreshed. An old
// reading gives inaccurate estimates for two reasons: clocks drift, and a failover can set the
// oracle's clock back.
const anchorTTL = 10 * time.Second

// NewRequest returns a unique request ID for the first attempt of a write. It returns the zero
// RequestID if this node has not received a time from the oracle yet.
func (f *Fetcher) NewRequest() (id base.RequestID) {
	f.withOracleTime(func(ms int64) {
		f.number = max(f.number+1, base.RequestNumberAt(ms))
		id = base.RequestID{Client: f.client, Number: f.number}
	})
	return id
}

// OracleTime returns a lower bound on the timestamp oracle's current time, in ms since 1970. It
// returns 0 if this node has not received a time from the oracle yet.
func (f *Fetcher) OracleTime() (now int64) {
	f.withOracleTime(func(ms int64) { now = ms })
	return now
}

// withOracleTime passes a lower bound on the oracle's current time to the callback, which runs with
// mu held. It extrapolates the bound from a cached reading of the oracle's clock. If there is no
// reading yet, it skips the callback. If the reading is missing or old, it fetches a new one in the
// background.
func (f *Fetcher) withOracleTime(use func(ms int64)) {
	now := f.opts.Clock.Coarse()
	f.mu.Lock()
	age := max(0, now.Sub(f.anchorAt))
	renew := (f.anchorMS == 0 || age > anchorTTL) && (f.renewed == 0 || now.Sub(f.renewed) > fetchTimeout)
	if renew {
		f.renewed = now
	}
	if f.anchorMS != 0 {
		use(f.anchorMS + minOracleElapsed(age).Milliseconds())
	}
	f.mu.Unlock()
	if renew {
		f.FetchTimestamps(1, func(base.Timestamp, error) {})
	}
}

// fetch sends one RPC for the next batch of queued requests. When the response arrives, the next
// fetch starts.
func (f *Fetcher) fetch() {
	batch := f.requests.Take(struct{}{})
	if batch == nil {
		return
	}
	total := 0
	for _, r := range batch {
		total += r.n
	}
	f.mu.Lock()
	to := f.candidate()
	f.mu.Unlock()
	m, began := wire.Timestamps{N: uint32(total * base.TimestampStep)}, f.opts.Clock.Mono()
	m.Witness = f.opts.Witness()
	f.opts.Peers.Call(to, wire.MethodTimestamps, base.SystemRange, m.Append(nil), fetchTimeout,
		func(body []byte, err error) {
			if err == nil {
				err = m.Witness.Check(base.SystemRange, f.opts.Witness())
			}
			first, err := f.handleResponse(to, began, body, err)
			if f.opts.Fetched != nil {
				f.opts.Fetched(f.opts.Clock.Coarse().Sub(batch[0].at))
			}
			for _, r := range batch {
				r.done(first, err)
				if err == nil {
					first += base.Timestamp(r.n * base.TimestampStep)
				}
			}
			f.fetch()
		})
}

// candidate returns the node that is most likely to run the oracle. The caller must hold mu.
func (f *Fetcher) candidate() base.NodeID {
	if to := f.redirect; to != 0 && f.failures%3 != 0 {
		f.redirect = 0 // follow each redirect only once
		return to
	}
	if f.failures%2 == 0 {
		if to := f.opts.Leader(); to != 0 && to != f.stale {
			return to
		}
	}
	nodes := f.opts.SystemNodes()
	switch {
	case f.hint != 0 && f.failures%2 == 0:
		return f.hint
	case len(nodes) > 0:
		return nodes[f.failures%len(nodes)]
	}
	return f.opts.Node
}

// handleResponse processes the result of a timestamp fetch, and returns the first fetched
// timestamp. The parameter `from` is the node that was called, and `began` is when the call was
// sent. Every result updates the hints about which node runs the oracle. A successful result also
// updates the cached reading of the oracle's clock.
func (f *Fetcher) handleResponse(
	from base.NodeID, began clock.Mono, body []byte, err error,
) (first base.Timestamp, _ error) {
	var m wire.TimestampsReply
	if err == nil {
		err = m.Decode(body)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if err != nil && from != f.hint && began < f.servedAt {
		return 0, err // Another fetch has since found the oracle on another node.
	}
	if err != nil {
		f.failures++
		f.redirect = 0
		if leader := fault.As(err).Leader; leader != 0 {
			f.hint, f.redirect = leader, leader
		}
		return 0, err
	}
	// Options.Leader is outdated if this node's replica was removed. Only a search that ends at
	// another node shows that, because fetches from a new leader also fail until its oracle starts.
	if f.failures > 0 {
		f.stale = f.opts.Leader()
	}
	if from == f.stale {
		f.stale = 0
	}
	f.failures = 0
	f.hint = from
	f.redirect = 0
	f.servedAt = f.opts.Clock.Mono()
	if f.client == 0 || (base.RequestID{Number: f.number}).Since() > m.First {
		// The Number field of a request ID encodes this node's estimate of the oracle's time. After
		// a failover, the new oracle's clock may be behind the last Number issued. New requests
		// would then have to wait until that clock catches up. To avoid the wait, restart the
		// numbering under a new client ID.
		f.client, f.number = uint64(m.First), 0
	}
	f.anchor(m.First.Millis(), began)
	f.received.Store(max(f.received.Load(), uint64(m.First)))
	return (m.First + base.TimestampStep - 1) / base.TimestampStep * base.TimestampStep, nil
}

// anchor updates the cached reading of the oracle's clock with a newly fetched time, ms. The
// parameter `began` is when the fetch started.
//
// If the response was slow, the cached reading can give a better lower bound on the oracle's time
// than ms does. anchor then keeps the cached reading, unless the response proves that it runs ahead
// of the oracle. The caller must hold mu.
func (f *Fetcher) anchor(ms int64, began clock.Mono) {
	now := f.opts.Clock.Mono()
	// ahead returns by how much the cached reading is ahead of the newly fetched time, ms. It first
	// extrapolates the cached reading to the given local time.
	ahead := func(at clock.Mono) time.Duration {
		return time.Duration(f.anchorMS-ms)*time.Millisecond + minOracleElapsed(at.Sub(f.anchorAt))
	}
	if f.anchorMS == 0 || ms-f.anchorMS > anchorTTL.Milliseconds() ||
		ahead(now) <= 0 || ahead(began) > time.Millisecond {
		f.anchorMS, f.anchorAt = ms, now
	}
}

// minOracleElapsed converts a duration d on the local clock to a lower bound on the time that
// passed on the oracle's clock. It subtracts 0.2%, because the oracle's clock might run slow (T2)
// and the local clock might run fast.
func minOracleElapsed(d time.Duration) time.Duration { return d - d/500 }
