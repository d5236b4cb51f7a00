package replica

import (
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

const (
	// maxExpiryGrace is how long the leader must have been able to accept renewals before it
	// expires a key lease. For a lease with a shorter time to live, that time suffices.
	maxExpiryGrace = 5 * time.Second
	// probeInterval is how often the leader checks that it could accept a renewal, while a lease is
	// about to expire. A gap of more than maxProbeGap between two checks is an interruption.
	probeInterval = 200 * time.Millisecond
	maxProbeGap   = time.Second
	// maxExpiries limits the leases that one command expires.
	maxExpiries = 512
	// releaseInterval is how often the leader reminds its node of the leases whose keys it must
	// release.
	releaseInterval = time.Second
)

// expiry ends the key leases whose timers have run out, on the leader.
//
// A lease must not expire because the cluster was unable to renew it. The leader therefore probes
// what a renewal needs, by requesting a read index at a fresh timestamp: that takes the oracle, a
// quorum, and a log that makes progress.
type expiry struct {
	leader *leaderState
	// availableSince is the start of the current series of successful probes, and confirmedAt is
	// the start of its last probe. Both are 0 if there is no such series.
	availableSince, confirmedAt clock.Mono
	probedAt                    clock.Mono // the start of the last probe
	probing, probed             bool       // a probe is in flight; a probe has just succeeded
	proposing                   bool       // a command that expires leases is in flight
	mayHaveMore                 bool       // the last such command has just succeeded
	remindAt, checkAt           clock.Mono
}

// applied implements duty. Every replica keeps its lease timers up to date by itself.
func (e *expiry) applied(clock.Mono, *command.Effects) {}

// next implements duty.
func (e *expiry) next(now clock.Mono) clock.Mono {
	switch k := &e.leader.r.leaseTimers; {
	case e.probed || e.mayHaveMore:
		return now
	case len(k.releasing)+len(k.undated) > 0:
		return max(e.checkAt, now)
	case len(k.running) > 0:
		return max(e.checkAt, now, e.probesFrom())
	}
	return 0
}

// probesFrom returns when the leader must start to probe, so that the grace period ends before the
// first lease does.
func (e *expiry) probesFrom() clock.Mono {
	return e.leader.r.leaseTimers.running[0].expires().Add(-maxExpiryGrace - maxProbeGap)
}

// check looks at the timers, once per pollInterval.
func (e *expiry) check(now clock.Mono) {
	r, k := e.leader.r, &e.leader.r.leaseTimers
	e.checkAt = now.Add(pollInterval)
	k.startUndated(now)
	if len(k.releasing) > 0 && e.remindAt <= now {
		k.fresh, e.remindAt = slices.Sorted(maps.Keys(k.releasing)), now.Add(releaseInterval)
	}
	if len(k.running) == 0 || now < e.probesFrom() {
		e.probedAt = 0
		return
	}
	if r.holds() {
		e.availableSince, e.confirmedAt, e.probedAt = 0, 0, now
		return
	}
	if !e.probing && (e.probedAt == 0 || now.Sub(e.probedAt) >= probeInterval) {
		e.probing, e.probedAt = true, now
		probe := &ReadIndex{Apply: true, Until: now.Add(maxProbeGap)}
		probe.Done = func(_ wire.ReadIndexReply, err error) { e.probing, e.probed = false, err == nil }
		probe.deliver(r, now)
	}
	e.expire(now)
}

// run implements duty.
func (e *expiry) run(now clock.Mono) {
	r := e.leader.r
	if e.probed {
		if e.probed = false; e.confirmedAt == 0 || now.Sub(e.confirmedAt) > maxProbeGap {
			e.availableSince = now
		}
		e.confirmedAt = e.probedAt
	}
	if e.checkAt <= now {
		e.check(now)
	}
	if k := &r.leaseTimers; len(k.fresh) > 0 && !r.state.Closing {
		for _, id := range k.fresh {
			r.env.ReleaseKeys(lease.Key(r.state.Descriptor.Keyspace, id))
		}
		k.fresh = nil
	}
	if e.mayHaveMore {
		e.mayHaveMore = false
		e.expire(now)
	}
}

// expire proposes to end the leases that have expired. The command names the last renewal of each,
// so a renewal that precedes the command in the log wins.
func (e *expiry) expire(now clock.Mono) {
	r := e.leader.r
	if e.proposing || e.confirmedAt == 0 || now.Sub(e.confirmedAt) > maxProbeGap || r.holds() || r.state.Closing {
		return
	}
	var batch lease.Batch
	running := r.leaseTimers.running
	var collect func(i int)
	collect = func(i int) {
		if i >= len(running) || running[i].expires() > now || len(batch.Ops) == maxExpiries {
			return
		}
		if t := running[i]; now.Sub(e.availableSince) >= min(t.ttl, maxExpiryGrace) {
			batch.Ops = append(batch.Ops, lease.Op{
				Kind: lease.Expire, Lease: lease.Key(r.state.Descriptor.Keyspace, t.id), At: t.renewed,
			})
		}
		collect(2*i + 1)
		collect(2*i + 2)
	}
	if collect(0); len(batch.Ops) == 0 {
		return
	}
	e.proposing = true
	h := command.Header{Kind: command.KindEndLeases, SpanEpoch: r.state.Descriptor.SpanEpoch}
	// The deadline keeps the command from waiting out an interruption, and then overtaking the
	// renewals that were interrupted too.
	p := &Proposal{Envelope: encodeInternal(h, &batch), Until: now.Add(maxProbeGap)}
	p.Done = func(res command.Result, err error) {
		e.proposing = false
		expired := 0
		for _, result := range res.Leases {
			if result.Status != lease.Missing {
				expired++
			}
		}
		if e.mayHaveMore = expired > 0; expired > 0 {
			r.opts.Observe.LeasesExpired(expired)
		}
	}
	p.deliver(r, now)
}

// admitLeases rejects a command that grants a key lease if the node has no memory for its timer.
func (r *Replica) admitLeases(p *Proposal) error {
	if !r.opts.Watches.Full() {
		return nil
	}
	c, err := command.Decode(p.Envelope)
	isGrant := func(op lease.Op) bool { return op.Kind == lease.Grant }
	if err == nil && slices.ContainsFunc(c.Body.(*lease.Batch).Ops, isGrant) {
		err = fault.New(fault.Busy, "node %d has no memory left for watches and key leases", r.opts.Node).
			OnRange(r.id).WithRemedy("use fewer watches or leases, or give the node more memory with --memory")
	}
	return err
}
