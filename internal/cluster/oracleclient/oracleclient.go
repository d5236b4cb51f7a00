// Package oracleclient fetches timestamps from the oracle for all parts of a node. Requests that
// arrive while a fetch is under way share the next one, so each timestamp comes from a fetch
// that began after its request (K3, T4). The package also remembers the last oracle time.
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
	// Leader returns the node that leads the system range as far as this node's replica
	// knows; 0: unknown, or there is no replica here.
	Leader func() base.NodeID
	// SystemNodes returns the last known nodes of the system range's replicas.
	SystemNodes func() []base.NodeID
}

// Fetcher fetches timestamps. Safe for concurrent use.
type Fetcher struct {
	opts     Options
	requests coalesce.Queue[struct{}, request]

	mu       sync.Mutex
	hint     base.NodeID // the node that answered last, or was named as the oracle's
	redirect base.NodeID // the node that the last failure named, to be asked next; 0: none
	failures int         // failures in a row, to go round the candidates
	stale    base.NodeID // Options.Leader named this node, and it did not answer; 0: none
	anchorMS int64       // the last oracle time seen here
	anchorAt clock.Mono

	client  uint64     // names this process in requests: the first timestamp that it got, so nobody else has it
	number  uint64     // of the last request
	renewed clock.Mono // when a fetch last began only for the sake of anchorMS
}

type request struct {
	n    int
	done func(base.Timestamp, error)
}

const (
	// maxFetches bounds the fetches under way. With two, a request that arrives while one is
	// travelling need not wait for its return.
	maxFetches   = 2
	fetchTimeout = 500 * time.Millisecond
)

// New returns a Fetcher that has seen no oracle time yet.
func New(o Options) *Fetcher {
	f := &Fetcher{opts: o}
	f.requests.Senders = maxFetches
	f.requests.Weigh, f.requests.Limit = func(r request) int { return r.n }, oracle.MaxBatch
	return f
}

// FetchTimestamps fetches n consecutive timestamps that are above all issued before the call. done
// must not block.
func (f *Fetcher) FetchTimestamps(n int, done func(first base.Timestamp, err error)) {
	if f.requests.Add(struct{}{}, request{n, done}) {
		f.fetch()
	}
}

// OracleAnchor returns the last oracle time that this node saw, in ms since 1970, and when it
// came. It returns false if the node has seen none, and has one fetched.
func (f *Fetcher) OracleAnchor() (ms int64, at clock.Mono, ok bool) {
	f.withOracleTime(func(int64) { ms, at, ok = f.anchorMS, f.anchorAt, true })
	return ms, at, ok
}

// anchorTTL is how long an anchor serves for the numbers of requests. Clocks drift, and the next
// oracle may be behind.
const anchorTTL = 10 * time.Second

// NewRequest names a write that is tried for the first time now. It returns the zero RequestID if
// this node has seen no oracle time yet.
func (f *Fetcher) NewRequest() (id base.RequestID) {
	f.withOracleTime(func(ms int64) {
		f.number = max(f.number+1, base.RequestNumberAt(ms))
		id = base.RequestID{Client: f.client, Number: f.number}
	})
	return id
}

// OracleTime returns a time that the oracle has surely reached, in ms since 1970. It returns 0 if
// this node has seen no oracle time yet.
func (f *Fetcher) OracleTime() (now int64) {
	f.withOracleTime(func(ms int64) { now = ms })
	return now
}

// withOracleTime calls use with a time that the oracle has surely reached, if there is one. mu is held
// then. If the last oracle time is old, or there is none, reached fetches another one for later.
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

// fetch asks for all timestamps that requests wait for. The answer begins the next fetch.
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

// candidate returns the node most likely to run the oracle. mu is held.
func (f *Fetcher) candidate() base.NodeID {
	if to := f.redirect; to != 0 && f.failures%3 != 0 {
		f.redirect = 0 // not again, unless it is named again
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

// handleResponse takes the answer of a node: timestamps, or a failure that may name the oracle's node. began
// is when it was asked.
func (f *Fetcher) handleResponse(from base.NodeID, began clock.Mono, body []byte, err error) (first base.Timestamp, _ error) {
	var m wire.TimestampsReply
	if err == nil {
		err = m.Decode(body)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if err != nil {
		f.failures++
		f.redirect = 0
		if from == f.opts.Leader() { // a replica that has left its range does not hear of later leaders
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
		// A new oracle may be behind the time that this node expected. Numbers that go on from
		// there would have to wait for it, so they begin anew under another name.
		f.client, f.number = uint64(m.First), 0
	}
	f.anchor(m.First.Millis(), began)
	return m.First, nil
}

// anchor takes note of an oracle time that was fetched since began. Answers travel, so an earlier
// one may tell more. It stays then, unless the oracle is behind what it told. mu is held.
func (f *Fetcher) anchor(ms int64, began clock.Mono) {
	now := f.opts.Clock.Mono()
	ahead := func(at clock.Mono) time.Duration { // of ms
		return time.Duration(f.anchorMS-ms)*time.Millisecond + minOracleElapsed(at.Sub(f.anchorAt))
	}
	if f.anchorMS == 0 || ms-f.anchorMS > anchorTTL.Milliseconds() ||
		ahead(now) <= 0 || ahead(began) > time.Millisecond {
		f.anchorMS, f.anchorAt = ms, now
	}
}

// minOracleElapsed returns how far the oracle has got while a node's clock went on for d. No oracle is slower
// (T2), and no clock so much faster.
func minOracleElapsed(d time.Duration) time.Duration { return d - d/500 }
