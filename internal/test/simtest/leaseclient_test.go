package simtest

import (
	"cmp"
	"context"
	"encoding/binary"
	"flag"
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	leaseSeeds = flag.Int("leases", 0, "how many seeds TestKeyLeasesUnderFaults runs")
	leasing    = flag.Bool("leasing", false, "the seed given by -seed has only clients of key leases and watches")
)

// No lease ends early and no key outlives its lease, while nodes crash, ranges split and move, and
// puts race with the end of their leases.
func TestKeyLeasesUnderFaults(t *testing.T) {
	tier.Long(t)
	var sum Counts
	for i := range cmp.Or(*leaseSeeds, tier.Size(t, 2, 12)) {
		cfg := Config{Seed: *first + 1200 + uint64(i), Faults: 20 * time.Second, Leases: true, Grow: i%4 == 3}
		res := simulate(t, cfg)
		sum.add(&res.Counts)
		report(t, cfg, res)
	}
	t.Logf("%d leases, %d keys attached, %d of them in other ranges", sum.Leases, sum.Attached, sum.AttachedApart)
	if sum.AttachedApart == 0 || sum.AttachedApart == sum.Attached || sum.Splits == 0 {
		t.Errorf("the runs were too uneventful: %+v", sum)
	}
}

func (l *load) startLeases(w *World) {
	if w.nodes[0].placement == nil {
		w.after(100*time.Millisecond, w.writeCatalogue)
	}
	l.events.started = true // allows splits
	for i := range 6 {
		c := &leaseClient{w: w, id: i}
		l.clients = append(l.clients, c)
		w.after(w.between(500*time.Millisecond, time.Second), c.grant)
	}
}

// leaseClient grants a lease, attaches keys and renews it. It then revokes the lease or lets it
// expire, and keeps attaching keys until that fails.
type leaseClient struct {
	w      *World
	id     int
	leases int
	done   bool

	key        []byte
	ttl        time.Duration
	granted    base.Timestamp
	aliveUntil clock.Mono // the lease must not end before this true time
}

// stepSlack allows for a step of the oracle's time, which shortens a timer after a restart.
const stepSlack = 250 * time.Millisecond

func (c *leaseClient) String() string { return fmt.Sprintf("lease client %d", c.id) }

func (c *leaseClient) idle() bool {
	if !c.done {
		return false
	}
	for _, d := range c.w.ranges {
		served := false
		for _, n := range c.w.nodes {
			if n.up {
				served = served || hasNoLeases(&d, n.store.Replica(d.Range))
			}
		}
		if !served {
			return false
		}
	}
	return true
}

// hasNoLeases reports whether a replica proves that all leases in a range's span have ended. One
// that has just been split knows nothing about the part that it has lost.
func hasNoLeases(d *base.RangeDescriptor, v *replica.Visible) bool {
	if v == nil || !v.Serving {
		return false
	}
	return v.Descriptor.SpanEpoch == d.SpanEpoch && v.KeyLeases == 0
}

// someKey returns one of the recent keys, between which the ranges split.
func (c *leaseClient) someKey() string {
	return keyName(c.w.rng.IntN(c.w.keysSoFar()))
}

func (c *leaseClient) change(op lease.Op, done func(lease.Result, base.Timestamp, error)) {
	type result struct {
		lease.Result
		at base.Timestamp
	}
	within(c.w, c.w.anyNode(), func(s *waiting) (r result, err error) {
		var id base.RequestID
		if op.Kind == lease.Grant && !s.router.AssignRequestID(&id) {
			return r, errDown
		}
		r.Result, r.at, err = s.changeLease(id, op)
		return r, err
	}, func(r result, err error) { done(r.Result, r.at, err) })
}

func (c *leaseClient) grant() {
	w := c.w
	if c.done = w.load.stopping; c.done {
		return
	}
	c.leases++
	id := binary.BigEndian.Uint64(fmt.Appendf(nil, "%s%d%03d", c.someKey(), c.id, c.leases))
	c.key, c.ttl = lease.Key(base.DefaultKeyspace, int64(id)), time.Duration(2+w.rng.IntN(2))*time.Second
	sent := w.mono()
	op := lease.Op{Kind: lease.Grant, Lease: c.key, TTL: int64(c.ttl / time.Second)}
	c.change(op, func(res lease.Result, at base.Timestamp, err error) {
		if err != nil || res.Status != lease.Done {
			w.after(w.backoff(), c.grant)
			return
		}
		w.count.Leases++
		c.granted, c.aliveUntil = at, sent.Add(c.ttl)
		c.step(w.rng.IntN(6))
	})
}

// step attaches keys, and then renews the lease if it has renewals left.
func (c *leaseClient) step(renewals int) {
	w := c.w
	next := func() { w.after(w.between(0, 60*time.Millisecond), func() { c.step(renewals - 1) }) }
	c.put(func(err error) {
		sent := w.mono()
		switch {
		case lease.IsNotFound(err):
			c.ended()
		case w.load.stopping:
			c.done = true
		case renewals > 0:
			c.change(lease.Op{Kind: lease.Renew, Lease: c.key}, func(res lease.Result, _ base.Timestamp, err error) {
				if err == nil && res.Status == lease.Missing {
					c.ended()
					return
				}
				if err == nil {
					c.aliveUntil = sent.Add(c.ttl)
				}
				next()
			})
		case renewals == 0 && w.chance(0.7):
			c.aliveUntil = 0
			op := lease.Op{Kind: lease.Revoke, Lease: c.key, Granted: c.granted}
			w.after(w.between(0, 10*time.Millisecond), func() { c.change(op, func(lease.Result, base.Timestamp, error) {}) })
			c.step(-1) // races with the revocation
		default:
			next()
		}
	})
}

func (c *leaseClient) ended() {
	w := c.w
	if early := c.aliveUntil.Sub(w.mono()); early > stepSlack {
		w.violated("invariant 15: lease %q ended %v early", keys.UserKey(c.key), early)
	}
	c.grant()
}

// put writes a key with the lease, or sometimes without. Other clients write the same keys.
func (c *leaseClient) put(done func(error)) {
	w := c.w
	key := logical(fmt.Sprintf("%s/%d", c.someKey(), w.rng.IntN(3)))
	op := mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key), Value: []byte{byte('a' + w.rng.IntN(26))}}
	if w.chance(0.85) {
		op.Lease = lease.ID(c.key)
	}
	apart := w.owner(key).Range != w.owner(c.key).Range
	within(w, w.anyNode(), func(s *waiting) (_ struct{}, err error) {
		var by base.RequestAttempt
		if !s.router.AssignRequestID(&by.Request) {
			return struct{}{}, errDown
		}
		s.await(func(resume func()) {
			finish := func(_ *mvcc.TxnResult, _ base.Timestamp, e error) {
				err = e
				resume()
			}
			if !s.router.BeginTxn(context.Background(), routerTime, by, mvcc.OneOp(op), finish) {
				finish(nil, 0, errDown)
			}
		})
		if fault.KindOf(err) == fault.CrossRange {
			_, _, err = s.txns.OneShot(context.Background(), s, by, mvcc.OneOp(op))
		}
		return struct{}{}, err
	}, func(_ struct{}, err error) {
		if err == nil && op.Lease != 0 {
			if w.count.Attached++; apart {
				w.count.AttachedApart++
			}
		}
		done(err)
	})
}

// checkLeases checks invariant 15 after all leases have ended. In these runs, only the end of a
// lease deletes keys.
func (w *World) checkLeases() {
	if !w.cfg.Leases {
		return
	}
	carried, deletedAt := make(map[string]int64), make(map[int64]int64)
	versions := w.load.versions.all()
	for _, v := range versions {
		id, exists := carried[v.Key]
		switch carried[v.Key] = v.lease; {
		case !v.Deleted:
			continue
		case exists && id == 0:
			w.violated("invariant 15: key %q was deleted at %d although it had no lease", v.Key, v.Revision)
		case exists && deletedAt[id] != 0 && deletedAt[id] != v.Revision:
			w.violated("invariant 15: the keys of lease %x were deleted at %d and at %d", id, deletedAt[id], v.Revision)
		case exists:
			deletedAt[id] = v.Revision
		}
		delete(carried, v.Key)
	}
	for _, v := range versions {
		if id := carried[v.Key]; id != 0 {
			w.violated("invariant 15: key %q has outlived its lease %x", v.Key, id)
			return
		}
	}
}
