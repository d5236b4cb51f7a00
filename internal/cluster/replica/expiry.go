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
	remindAt                    clock.Mono
}

// needsTicks reports whether the leader must be ticked before the time `until`.
func (e *expiry) needsTicks(until clock.Mono) bool {
	k := &e.leader.r.leaseTimers
	return len(k.releasing)+len(k.undated) > 0 || e.probes(until)
}

// probes reports whether a lease expires so soon after the time `at` that the leader must be
// probing by then. Probes start early enough for the grace period to end before the lease does.
func (e *expiry) probes(at clock.Mono) bool {
	running := e.leader.r.leaseTimers.running
	return len(running) > 0 && running[0].expires().Sub(at) <= maxExpiryGrace+maxProbeGap
}

func (e *expiry) tick(now clock.Mono) {
	l := e.leader
	r, k := l.r, &l.r.leaseTimers
	if len(k.releasing) > 0 && e.remindAt <= now {
		k.fresh, e.remindAt = slices.Sorted(maps.Keys(k.releasing)), now.Add(releaseInterval)
		e.work(now)
	}
	if !e.probes(now) {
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

// work runs in every iteration of the worker loop in which the leader takes part.
func (e *expiry) work(now clock.Mono) {
	r := e.leader.r
	if e.probed {
		if e.probed = false; e.confirmedAt == 0 || now.Sub(e.confirmedAt) > maxProbeGap {
			e.availableSince = now
		}
		e.confirmedAt = e.probedAt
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
