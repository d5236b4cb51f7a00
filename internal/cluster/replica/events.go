package replica

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// partitionsOf lists the partitions in a topic range's span.
func partitionsOf(d *base.RangeDescriptor) []base.PartitionID {
	if d.Topic == 0 {
		return nil
	}
	from, err1 := keys.DecodePartition(d.Span.Start)
	to, err2 := keys.DecodePartition(d.Span.End)
	if err1 != nil || err2 != nil || from.Topic != to.Topic {
		return nil
	}
	var parts []base.PartitionID
	for p := from.Partition; p < to.Partition; p++ {
		parts = append(parts, base.PartitionID{Topic: from.Topic, Partition: p})
	}
	return parts
}

// unreadable stops the node, because events would be late for ever.
func (o *orderer) unreadable(err error) {
	o.r.fatal(fmt.Errorf("range %d cannot read its timelines: %w", o.r.id, err))
}

func milliseconds(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

// oracleTime returns a time that the oracle has surely reached, in ms since 1970, and how long ago.
func (o *orderer) oracleTime(now clock.Mono) (ms int64, ago time.Duration) {
	if anchorMS, received, ok := o.r.env.OracleAnchor(); ok {
		age := now.Sub(received)
		age -= age / 500 // no oracle is slower than this (T2)
		ms, ago = anchorMS+age.Milliseconds(), age%time.Millisecond
	}
	if clockMS := o.r.state.Clock.Millis(); ms < clockMS && now >= o.firing.passed {
		return clockMS, 0
	}
	return ms, ago
}

// handOutWake returns when the next event that waits for its time may be handed out.
func (o *orderer) handOutWake(now clock.Mono) clock.Mono {
	if o.events == nil || o.splitting() {
		return 0
	}
	return o.wakeAt(now, o.events.NextReady())
}

// wakeAt returns when it is a time of the oracle, in ms since 1970; 0: never.
func (o *orderer) wakeAt(now clock.Mono, ms int64) clock.Mono {
	if ms == 0 {
		return 0
	}
	reached, ago := o.oracleTime(now)
	if pause := until(reached, ms, o.r.opts.Dispatch.TimerResolution); pause > 0 {
		return now.Add(pause - ago + pause/499) // as oracleTime counts
	}
	return now.Add(time.Millisecond) // something else is missing
}

// report tells the log which deliveries failed without word from their members, and which groups
// are to be opened.
func (o *orderer) report() {
	if o.splitting() || o.r.holds() {
		return
	}
	if opening := o.events.Opening(); opening != nil {
		events := o.events
		o.order(command.Header{Kind: command.KindOpenGroup}, opening, 0, func(res command.Result, err error) {
			events.Opened(opening, res.Outcome(err) == nil)
		})
	}
	sparing := o.r.state.FeatureLevel >= command.TakenLevel || o.r.opts.Features.Level() >= command.TakenLevel
	for s := o.events.Reports(sparing); s != nil; s = o.events.Reports(sparing) {
		events := o.events
		o.order(command.Timely(s), s, 0, func(res command.Result, err error) {
			if res.Outcome(err) != nil {
				res.Outcomes = nil
			}
			events.Reported(s, res.Outcomes)
		})
	}
}

// handOut hands out the events that are due, if this replica surely still orders (E7). True
// means that more is ready.
func (o *orderer) handOut(now clock.Mono) bool {
	if o.events == nil || o.splitting() {
		return false
	}
	err := o.firing.lookForDue()
	if err == nil {
		err = o.guards.work()
	}
	more := false
	if err == nil && !o.events.Idle() {
		asked := false
		nowMS, _ := o.oracleTime(now)
		o.events.Marked = o.r.state.Locks > 0
		more, err = o.events.Pump(now, o.r.opts.Engine, o.r.state.Clock.Millis(), nowMS, func() bool {
			asked = true
			return o.confirmHandOut(now)
		}, o.r.emit)
		if !asked {
			o.handOutSince = 0 // an old round says nothing about the next batch
		}
	}
	if err != nil {
		o.unreadable(err)
		return false
	}
	return more
}

// confirmHandOut says whether this replica surely ordered since the present batch was ready.
func (o *orderer) confirmHandOut(now clock.Mono) bool {
	if o.handOutSince == 0 {
		o.handOutSince = now
	}
	if !o.r.machine.Confirm(now, o.handOutSince, false) {
		return false
	}
	o.handOutSince = 0
	return true
}

func (r *Replica) emit(out dispatch.Batch) { r.env.SendSession(r.id, out) }

// SessionOpen opens or refreshes a gateway's hand-out session.
type SessionOpen struct {
	Gateway base.NodeID
	Request wire.SessionOpen
	Done    func(wire.SessionOpened, error) // on the worker, must not block
}

// Reject implements Item.
func (s *SessionOpen) Reject(why error) { s.Done(wire.SessionOpened{}, why) }

// Deadline implements Item: the gateway asks again by itself.
func (s *SessionOpen) Deadline() clock.Mono { return 0 }

func (s *SessionOpen) deliver(r *Replica, now clock.Mono) {
	o := r.ordering(s)
	switch {
	case o == nil:
	case o.events == nil:
		s.Reject(fault.New(fault.Invalid, "range %d holds no events", r.id).OnRange(r.id))
	case o.splitting():
		r.hold(s)
	default:
		s.Done(o.refreshSession(now, s))
	}
}

func (o *orderer) refreshSession(now clock.Mono, s *SessionOpen) (wire.SessionOpened, error) {
	m := &s.Request
	id := dispatch.SessionID{Gateway: s.Gateway, ID: m.Session}
	if !m.Refresh {
		if err := o.openLanes(now, id, m); err != nil {
			return wire.SessionOpened{}, err
		}
		o.report() // an ordered group waits for that
	}
	next, ok := o.events.Refresh(now, id, dispatch.SessionUpdate{
		Granted: m.Granted, Taken: m.Taken, Heartbeat: m.Heartbeat, Returned: m.Returned, Extended: m.Extended,
	})
	if !ok {
		return wire.SessionOpened{}, fault.New(fault.NotFound, "the session is not open").OnRange(o.r.id)
	}
	return wire.SessionOpened{Next: next, Pause: o.events.Pause(id)}, nil
}

// DeliveryStatuses asks how the members of a group get on in some partitions, or which groups'
// members have an event.
type DeliveryStatuses struct {
	Request wire.EventRead
	Until   clock.Mono                         // ends the wait; 0 means never
	Done    func(wire.DeliveryStatuses, error) // on the worker, must not block
}

// Reject implements Item.
func (s *DeliveryStatuses) Reject(why error) { s.Done(wire.DeliveryStatuses{}, why) }

// Deadline implements Item.
func (s *DeliveryStatuses) Deadline() clock.Mono { return s.Until }

func (s *DeliveryStatuses) deliver(r *Replica, now clock.Mono) {
	o := r.ordering(s)
	switch {
	case o == nil:
	case o.events == nil || s.Request.From >= s.Request.To || !r.state.Descriptor.Span.Contains(s.Request.Span()):
		s.Reject(fault.New(fault.WrongRange, "range %d does not hold these partitions", r.id).OnRange(r.id))
	case o.splitting():
		r.hold(s)
	default:
		var m wire.DeliveryStatuses
		if s.Request.Find != nil {
			nowMS, _ := o.oracleTime(now)
			m.Flights = o.events.Flights(now, nowMS,
				base.PartitionID{Topic: s.Request.Topic, Partition: s.Request.From}, s.Request.Find.Position)
		}
		for p := s.Request.From; p < s.Request.To; p++ {
			m.Partitions = append(m.Partitions,
				o.events.DeliveryStatus(base.PartitionID{Topic: s.Request.Topic, Partition: p}, s.Request.Status))
		}
		s.Done(m, nil)
	}
}

func (o *orderer) openLanes(now clock.Mono, id dispatch.SessionID, m *wire.SessionOpen) error {
	parts := make([]base.PartitionID, len(m.Partitions))
	for i, p := range m.Partitions {
		parts[i] = base.PartitionID{Topic: m.Topic, Partition: p}
		if !o.r.state.Descriptor.Span.ContainsKey(keys.Partition(parts[i])) {
			return fault.New(fault.WrongRange, "partition %v is not in range %d", parts[i], o.r.id).OnRange(o.r.id)
		}
	}
	return o.events.Open(now, o.r.opts.Engine, id, parts, m.Group)
}

// SessionReturn gives deliveries back to their groups that could not be sent.
type SessionReturn struct {
	notice
	Session dispatch.SessionID
	Numbers wire.Numbers
}

func (s SessionReturn) deliver(r *Replica, _ clock.Mono) {
	if o := r.orderer; o != nil && o.events != nil {
		o.events.Return(s.Session, s.Numbers)
	}
}

// SessionClose closes a hand-out session.
type SessionClose struct {
	notice
	Session  dispatch.SessionID
	Returned []wire.Numbers // these never reached the member
	Taken    uint64         // the application has taken all deliveries below this number
}

func (s SessionClose) deliver(r *Replica, _ clock.Mono) {
	if o := r.orderer; o != nil && o.events != nil {
		o.events.Close(s.Session, s.Returned, s.Taken)
		o.report() // an ordered group waits for that
	}
}
