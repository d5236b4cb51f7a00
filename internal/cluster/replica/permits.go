package replica

import (
	"time"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// This file connects the dispatcher's limits for whole groups to the log and to other ranges.

// dispatchRound is one round of deliveries. It confirms the leadership at most once.
type dispatchRound struct {
	l                *leaderState
	now              clock.Mono
	asked, confirmed bool
}

// Confirm implements dispatch.Leader.
func (d *dispatchRound) Confirm() bool {
	if !d.asked {
		d.asked, d.confirmed = true, d.l.confirmDispatch(d.now)
	}
	return d.confirmed
}

// Send implements dispatch.Leader.
func (d *dispatchRound) Send(m *wire.Permits) { d.l.r.env.SendPermits(m) }

// Record implements dispatch.Leader.
func (d *dispatchRound) Record(c *timeline.Assign, done func(committed bool)) {
	if d.l.paused() {
		done(false)
		return
	}
	d.l.proposeInternal(command.Header{Kind: command.KindAssign}, c, 0, func(res command.Result, err error) {
		done(res.Outcome(err) == nil)
	})
}

// run delivers events, and then exchanges permits. It returns true if more events are ready.
func (d *dispatchRound) run() (bool, error) {
	l, now := d.l, d.l.times(d.now)
	more, err := l.events.Pump(d.now, l.r.opts.Engine, now.ClockMS, now.OracleMS, d.Confirm, l.r.emit)
	if err != nil || d.asked && !d.confirmed {
		return false, err
	}
	granted, err := l.events.Coordinate(now, l.r.opts.Engine, d)
	return more || granted, err
}

// describeRange passes the range's current state to the dispatcher.
func (l *leaderState) describeRange(now clock.Mono) {
	r := l.r
	l.events.SetRange(now, dispatch.Range{
		Topic: r.partitions[0].Topic, From: r.partitions[0].Partition,
		To: r.partitions[len(r.partitions)-1].Partition + 1, Partitions: r.state.Policy.Partitions,
		SpanEpoch: r.state.Descriptor.SpanEpoch, Term: r.status.Term,
	})
}

// nextGrantAt returns the time at which the dispatcher can grant a permit, or 0.
func (l *leaderState) nextGrantAt(now clock.Mono) clock.Mono {
	if at := l.events.NextGrant(); at != 0 {
		return max(at, now.Add(time.Millisecond))
	}
	return 0
}

// Permits passes a message about a limited group to a range's leader.
type Permits struct {
	Message wire.Permits
	Until   clock.Mono  // deadline; 0 means none
	Done    func(error) // called once, on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (p *Permits) Reject(cause error) { p.Done(cause) }

// Deadline implements Item.
func (p *Permits) Deadline() clock.Mono { return p.Until }

func (p *Permits) deliver(r *Replica, now clock.Mono) {
	switch l := r.leaderFor(p); {
	case l == nil:
	case l.events == nil || !r.state.Descriptor.Span.Contains(p.Message.Span()):
		p.Reject(fault.New(fault.WrongRange,
			"cannot exchange permits: range %d does not hold the partition", r.id).OnRange(r.id))
	case l.splitting():
		r.hold(p)
	case !l.resumeDeliveries(now):
		p.Reject(r.notLeader())
	default:
		l.describeRange(now)
		p.Done(l.events.ReceivePermits(l.times(now), r.opts.Engine, &p.Message))
	}
}
