// Package oracleclient fetches timestamps from the timestamp oracle for all components of a node. A
// request never joins a fetch that is already in flight; it is batched into the next fetch. Every
// timestamp therefore comes from a fetch that began after the timestamp was requested (K3, T4).
//
// The package also keeps an anchor: a recent oracle time, paired with the local time at which it
// arrived. The anchor gives a lower bound on the oracle's current time without a round trip.
package oracleclient

import (
	"sync"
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
	// Leader returns the leader of the system range according to this node's replica. It returns 0
	// if the leader is unknown or the node has no such replica.
	Leader func() base.NodeID
	// SystemNodes returns the nodes that were last known to hold replicas of the system range.
	SystemNodes func() []base.NodeID
}

// Fetcher fetches timestamps. Safe for concurrent use.
type Fetcher struct {
	opts     Options
	requests coalesce.Queue[struct{}, request]

	mu       sync.Mutex
	hint     base.NodeID // the node that last responded, or that an error last named as leader
	redirect base.NodeID // the leader named by the last error, to be tried next; 0 if none
	failures int         // consecutive failures, used to rotate through the candidates
	stale    base.NodeID // the node that Options.Leader named, if a fetch from it failed; otherwise 0
	anchorMS int64       // a recently received oracle time, in ms since 1970
	anchorAt clock.Mono

	// client identifies this process in request IDs. The value is unique because it is a timestamp
	// that the oracle issued to this process.
	client  uint64
	number  uint64     // number of the last request ID issued
	renewed clock.Mono // when the last fetch to refresh anchorMS began
}

type request struct {
	n    int
	done func(base.Timestamp, error)
}

const (
	// maxFetches limits the number of fetches in flight. A limit of two lets a new request start
	// its own fetch instead of waiting for the current fetch to return.
	maxFetches   = 2
	fetchTimeout = 500 * time.Millisecond
)

// New returns a Fetcher. The Fetcher does not know the timestamp oracle's time until its first
// fetch completes.
func New(o Options) *Fetcher {
	f := &Fetcher{opts: o}
	f.requests.Senders = maxFetches
	f.requests.Weigh, f.requests.Limit = func(r request) int { return r.n }, oracle.MaxBatch
	return f
}

// FetchTimestamps fetches n consecutive timestamps that are higher than any issued before the call.
// done must not block.
func (f *Fetcher) FetchTimestamps(n int, done func(first base.Timestamp, err error)) {
	if f.requests.Add(struct{}{}, request{n, done}) {
		f.fetch()
	}
}

// OracleAnchor returns the last time that this node has received from the timestamp oracle, in ms
// since 1970, and the local time at which it arrived. If the node has not received one yet,
// OracleAnchor returns false and starts a fetch in the background.
func (f *Fetcher) OracleAnchor() (ms int64, at clock.Mono, ok bool) {
	f.withOracleTime(func(int64) { ms, at, ok = f.anchorMS, f.anchorAt, true })
	return ms, at, ok
}

// anchorTTL is the age at which the anchor (the cached reading of the oracle's clock) is refreshed.
// An estimate from an old anchor is inaccurate, because clocks drift, and because a new oracle's
// clock may be behind the previous oracle's.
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
// mu held. The bound is extrapolated from the anchor (the cached oracle time). If there is no
// anchor yet, the callback is not called. If the anchor is missing or old, withOracleTime starts a
// background fetch to refresh it.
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

// fetch sends one RPC for the next batch of queued requests. Its response starts the next fetch.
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
	m, began := wire.Timestamps{N: uint32(total)}, f.opts.Clock.Mono()
	f.opts.Peers.Call(to, wire.MethodTimestamps, base.SystemRange, m.Append(nil), fetchTimeout,
		func(body []byte, err error) {
			first, err := f.handleResponse(to, began, body, err)
			for _, r := range batch {
				r.done(first, err)
				if err == nil {
					first += base.Timestamp(r.n)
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
	if err != nil {
		f.failures++
		f.redirect = 0
		if from == f.opts.Leader() { // the local replica may have been removed and name an old leader
			f.stale = from
		}
		if leader := fault.As(err).Leader; leader != 0 {
			f.hint, f.redirect = leader, leader
		}
		return 0, err
	}
	f.failures, f.hint, f.redirect = 0, from, 0
	if from == f.stale {
		f.stale = 0
	}
	if f.client == 0 || (base.RequestID{Number: f.number}).Since() > m.First {
		// The number in a request ID encodes this node's estimate of the oracle's time. A new
		// oracle's clock may be behind that estimate, and requests with such numbers would have to
		// wait until it catches up. To avoid the wait, restart the numbering under a new client ID.
		f.client, f.number = uint64(m.First), 0
	}
	f.anchor(m.First.Millis(), began)
	return m.First, nil
}

// anchor decides whether a newly fetched time, ms, replaces the anchor (the cached reading of the
// oracle's clock). The parameter `began` is when the fetch started. After a slow response, the
// anchor can be a better lower bound on the oracle's time than ms is. In that case the anchor is
// kept, unless the response proves that the anchor runs ahead of the oracle. The caller must hold
// mu.
func (f *Fetcher) anchor(ms int64, began clock.Mono) {
	now := f.opts.Clock.Mono()
	// ahead estimates the oracle's time at the given local time, from the cached reading. It
	// returns how far that estimate is ahead of the newly fetched time, ms.
	ahead := func(at clock.Mono) time.Duration {
		return time.Duration(f.anchorMS-ms)*time.Millisecond + minOracleElapsed(at.Sub(f.anchorAt))
	}
	if f.anchorMS == 0 || ms-f.anchorMS > anchorTTL.Milliseconds() ||
		ahead(now) <= 0 || ahead(began) > time.Millisecond {
		f.anchorMS, f.anchorAt = ms, now
	}
}

// minOracleElapsed returns the least time that can pass on the oracle's clock while the local clock
// advances by d. It subtracts 0.2%, because the oracle's clock may run slow (T2) and the local
// clock may run fast.
func minOracleElapsed(d time.Duration) time.Duration { return d - d/500 }
