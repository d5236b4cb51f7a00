package dispatch

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A member keeps its events when its session ends for another reason than its own (E13). They stay
// in flight to an absent session, until the member's next session claims them.

// Resumed reports whether Resume has been called since New or EndAll.
func (d *Dispatcher) Resumed() bool { return d.resumed }

// Resume takes over the deliveries that earlier leaders have recorded in the given partitions. The
// caller must call it once before it opens a session or extends a deadline.
func (d *Dispatcher) Resume(now Times, r storage.Reader, parts []base.PartitionID) error {
	d.resumed = true
	d.takeover = takeover{at: now.Mono}
	if len(parts) > 0 {
		last, err := timeline.LastGroup(r, parts[0])
		if err != nil {
			return err
		}
		d.takeover.lastGroup = last
	}
	for _, p := range parts {
		list, err := timeline.Assignments(r, p)
		if err != nil {
			return err
		}
		for i := range list {
			if err := d.resumeDelivery(now.Mono, now.OracleMS, r, &list[i]); err != nil {
				return err
			}
		}
		for _, l := range slices.Clone(d.partitions[p]) {
			d.dropIfIdle(l)
		}
	}
	return nil
}

// maxLagMS is how far the time in an assignment may be behind. A leader knows only a lower bound on
// the oracle's time, which itself lags by the delay of its samples until it steps forward.
const maxLagMS = 1000

// resumeDelivery restores the delivery of an assignment, or deletes the assignment if the delivery
// has ended.
func (d *Dispatcher) resumeDelivery(now clock.Mono, nowMS int64, r storage.Reader, a *timeline.Assignment) error {
	// The earlier leader has recorded every delivery to an ordered group, so none needs fencing.
	d.opened[a.GroupPartition] = true
	it, err := d.assignedItem(r, a)
	if err != nil {
		return err
	}
	if it == nil {
		d.changed = append(d.changed, eventRef{a.GroupPartition, a.Position})
		return nil
	}
	l := it.owner
	it.name = a.NameHash // Retention may have deleted a cancelled event.
	if err := l.resumeName(r, it); err != nil {
		return err
	}
	it.round = timeline.RoundOf(a.Generation) // a cancelled event has lost its retry entry
	member := wire.Member{ID: a.Member, Kind: a.Kind, Reconnects: a.Reconnects}
	del := l.restore(it, d.absentSession(now, l, member), a.Attempt, cmp.Or(a.SinceMS, nowMS))
	del.sinceUnknown = a.SinceMS == 0
	it.assigned = true
	l.blockID(it)
	del.member = a.Name
	del.terms = cmp.Or(a.Terms, del.terms)
	del.record = recordingUntaken
	if a.LeftMS > 0 {
		// The member could not extend its deadline while the range had no leader.
		x := resumedDeadline{delivery: del, dueMS: cmp.Or(a.AtMS, nowMS) + maxLagMS + a.LeftMS}
		x.earliest = d.opts.deadline(now, (d.opts.SessionTimeout + del.failoverTime()).Milliseconds())
		x.setTo = max(d.opts.deadline(now, min(x.dueMS-nowMS, a.LeftMS)), x.earliest)
		d.expiry.add(x.setTo, del)
		if a.Presumed {
			del.become(deliveryPresumed)
			del.record = recordingTaken
		} else {
			del.become(deliveryHeld)
			del.record = recordedTaken
		}
		if a.AtMS != 0 {
			d.resumedDeadlines = append(d.resumedDeadlines, x)
		} else {
			d.undated = true
		}
	}
	return nil
}

// assignedItem returns the item of an assignment's event, or nil if the assignment's delivery has
// ended. It starts to track the event if necessary.
func (d *Dispatcher) assignedItem(r storage.Reader, a *timeline.Assignment) (*item, error) {
	l, err := d.openPartition(r, a.Partition, a.Group)
	if fault.KindOf(err) == fault.NotFound {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if l.group.Deleted() || l.group.Generation != timeline.GroupGeneration(a.Generation) {
		return nil, nil
	}
	it, err := l.unfinished(r, a.Position, a)
	if err != nil {
		return nil, err
	}
	if it == nil || it.recorded >= a.Attempt {
		return nil, nil
	}
	if it.generation() != a.Generation && !it.cancelled {
		return nil, nil
	}
	return it, nil
}

// resumedDeadline is an ack deadline that Resume has computed. A node that has just started knows
// only the range's clock, which may be hours behind, so the deadline may be that much too late.
type resumedDeadline struct {
	*delivery
	earliest, setTo clock.Mono
	dueMS           int64 // by the timestamp oracle's clock
}

// CorrectDeadlines moves the deadlines that Resume has set too late. The caller must call it once
// it knows the timestamp oracle's time.
func (d *Dispatcher) CorrectDeadlines(now clock.Mono, nowMS int64) {
	for _, r := range d.resumedDeadlines {
		at := max(d.opts.deadline(now, r.dueMS-nowMS), r.earliest)
		if r.inFlight() && r.deadline == r.setTo && at < r.setTo {
			d.expiry.add(at, r.delivery)
		}
	}
	d.resumedDeadlines = nil
	if d.undated {
		d.dateDeadlines()
	}
}

// dateDeadlines records the running deadlines again. One that lacks the oracle's time would start
// again under each leader.
func (d *Dispatcher) dateDeadlines() {
	d.undated = false
	for _, s := range slices.Concat(d.sessions, d.absent) {
		for _, del := range s.held() {
			if del.record >= recordingTaken {
				d.changed = append(d.changed, del.item.ref())
			}
		}
	}
}

// unfinished returns the item of an event that the group has not finished with, or nil. It starts
// to track the event if necessary. `a` is the event's assignment, or the zero value. A cancelled
// event counts as unfinished if the holder in `a` still blocks its ordering key or its ID.
func (l *partitionDispatcher) unfinished(r storage.Reader, pos base.Position, a *timeline.Assignment) (*item, error) {
	if it := l.items[pos]; it != nil {
		return it, nil
	}
	entry, listed, err := timeline.ReadRetry(r, l.partition, l.group.Group, pos)
	if err != nil {
		return nil, err
	}
	if listed {
		l.pinned = pos
		l.retry(&entry)
		l.pinned = base.Position{}
		return l.items[pos], nil
	}
	ev, exists, err := timeline.ReadEvent(r, l.partition, pos)
	if err != nil {
		return nil, err
	}
	cancelled := !exists || ev.Flags.Withdrawn()
	passed, err := timeline.Passed(r, l.partition, &l.group, pos)
	if err != nil {
		return nil, err
	}
	blocksID := a.NameHash != 0 || (a.Attempt != 0 && ev.MessageID != "")
	if cancelled && a.KeyHash == 0 && !blocksID {
		return nil, nil
	}
	if !cancelled && (passed || ev.Undecided()) {
		return nil, nil
	}
	it := l.track(pos, cmp.Or(a.KeyHash, timeline.KeyHash(ev.OrderingKey)))
	it.cancelled = cancelled
	if pos.Compare(l.scan) > 0 {
		// The event must not use up the capacity that the unread events before it need.
		l.setCursorRole(it, beyondScan)
	}
	if !cancelled {
		l.place(it)
	}
	return it, nil
}

// restore marks an item as in flight to a member that has received it earlier.
func (l *partitionDispatcher) restore(it *item, s *session, attempt uint32, sinceMS int64) *delivery {
	l.occupy(it)
	it.deliveries = attempt
	return l.start(it, s, sinceMS)
}

// absentSession returns a session that stands for a member until that opens one of its own.
func (d *Dispatcher) absentSession(now clock.Mono, l *partitionDispatcher, m wire.Member) *session {
	i := slices.IndexFunc(d.absent, func(s *session) bool {
		return s.is(m, l) && s.member == m && s.lastSeen == now
	})
	if i < 0 {
		i = len(d.absent)
		d.absent = append(d.absent, &session{
			parent: d, state: sessionAbsent, member: m, topic: l.partition.Topic, group: l.group.Group, lastSeen: now,
		})
	}
	s := d.absent[i]
	if !slices.Contains(s.partitions, l) {
		s.partitions = append(s.partitions, l)
	}
	return s
}

// sessionOf returns an open session of a member, or nil.
func (l *partitionDispatcher) sessionOf(m wire.Member) *session {
	if i := slices.IndexFunc(l.sessions, func(s *session) bool { return s.is(m, l) }); i >= 0 {
		return l.sessions[i]
	}
	return nil
}

// is reports whether a session belongs to the given member of l's group.
func (s *session) is(m wire.Member, l *partitionDispatcher) bool {
	return s.member.ID == m.ID && s.topic == l.partition.Topic && s.group == l.group.Group
}

// newerThan reports whether a member has opened the session s after the session o.
func (s *session) newerThan(o *session) bool {
	return cmp.Or(cmp.Compare(s.member.Reconnects, o.member.Reconnects), cmp.Compare(s.id.ID, o.id.ID)) > 0
}

// reopens reports whether a gateway has opened s in place of the same member's session o. The
// leader may have missed the close of o, whose deliveries would then reach no client.
func (s *session) reopens(o *session) bool {
	shared := func(l *partitionDispatcher) bool { return slices.Contains(o.partitions, l) }
	sameConnection := s.id.Gateway == o.id.Gateway && s.member.Reconnects == o.member.Reconnects
	return sameConnection && s.id.ID > o.id.ID && slices.ContainsFunc(s.partitions, shared)
}

// Times are the current readings of a leader's clocks.
type Times struct {
	Mono     clock.Mono
	OracleMS int64 // the timestamp oracle's time
	ClockMS  int64 // the range's replicated time
}

// Adopt moves a member's deliveries to the session that it has just opened. The claims become the
// first deliveries of that session, whether or not they succeed. Of its other deliveries, the
// member keeps those that its application has taken. The rest never reached it.
func (d *Dispatcher) Adopt(now Times, r storage.Reader, id SessionID, m wire.Member, claims []wire.Claim) error {
	s := d.session(id)
	if s.member.ID != 0 || m.ID == 0 || len(s.partitions) == 0 {
		return nil
	}
	s.member = m
	s.claimed = uint64(len(claims))
	s.sent = s.claimed
	s.emitted = s.sent
	s.granted = s.sent
	for i := range claims {
		l := d.partitionFor(base.PartitionID{Topic: s.topic, Partition: claims[i].Partition}, s.group)
		if l == nil || !slices.Contains(s.partitions, l) {
			continue
		}
		del, _, err := l.claim(now, r, m, &claims[i], func() *session { return s })
		if err != nil {
			return err
		}
		if del == nil {
			s.refused = uint64(i) + 1
		} else if !del.session.newerThan(s) {
			del.terms.AllowedMS = cmp.Or(claims[i].ExtendMS, del.terms.AllowedMS)
			del.moveTo(s, uint64(i))
			s.untaken = append(s.untaken, del)
		}
	}
	s.lastProgress = now.Mono
	for _, old := range slices.Concat(d.sessions, d.absent) {
		if !old.is(m, s.partitions[0]) {
			continue
		}
		if old.reopens(s) { // The request that opened s was overtaken.
			s.become(sessionSuperseded)
		}
		if !s.newerThan(old) {
			continue
		}
		if old.state < sessionSuperseded && (old.member.Reconnects < m.Reconnects || s.reopens(old)) {
			old.become(sessionSuperseded)
		}
		for _, del := range old.held() {
			switch {
			case !slices.Contains(s.partitions, del.item.owner):
			case del.taken():
				del.moveTo(s, 0)
				d.ensureRecorded(del)
			default:
				d.lost(del.item, false)
			}
		}
	}
	return nil
}

// Stale reports whether a roaming member has prefetched a delivery that Adopt has refused it.
func (d *Dispatcher) Stale(id SessionID) bool {
	s := d.session(id)
	return s != nil && s.member.Roams() && s.refused > s.taken
}

func (del *delivery) moveTo(s *session, number uint64) {
	del.session.unsettled--
	del.session.window.leave(del)
	s.unsettled++
	del.session = s
	del.number = number
	del.mark.progress = 0
	switch del.state {
	case deliveryTaken:
		del.become(deliveryHeld)
	case deliveryPresumed: // The new session reports whether the application has the event.
		del.record = recordingUntaken // Its real deadline must replace the recorded one.
		del.become(deliverySent)
		del.deadline = 0
	}
}

// claim returns the delivery that a member claims, or else the outcome that tells it why it has
// lost the event. If the previous leader has not recorded the delivery, the claim succeeds unless
// another member has received the event first. The delivery then goes to the session from `to`.
func (l *partitionDispatcher) claim(
	now Times, r storage.Reader, m wire.Member, c *wire.Claim, to func() *session,
) (*delivery, timeline.Outcome, error) {
	otherGeneration := c.Attempt != 0 && timeline.GroupGeneration(c.Generation) != l.group.Generation
	if otherGeneration || c.Position.DueMS > now.ClockMS {
		return nil, timeline.Expired, nil
	}
	it := l.items[c.Position]
	if it != nil && it.flight != nil {
		// The ID of a delivery that was polled before the upgrade was finalized names no member.
		holder := it.flight.session.member
		sameMember := holder.ID == m.ID || (m.ID == 0 && holder.Polls())
		sameDelivery := c.Attempt == 0 || (c.Attempt == it.deliveries && c.Generation == it.generation())
		if sameMember && sameDelivery {
			return it.flight, timeline.Extended, nil
		}
		return nil, timeline.Expired, nil
	}
	if it == nil {
		passed, err := timeline.Passed(r, l.partition, &l.group, c.Position)
		if err != nil {
			return nil, 0, err
		}
		tracksAllRetries := !l.retriesUnread && !l.group.Indexed
		if passed && tracksAllRetries {
			return nil, timeline.Already, nil
		}
	}
	if l.ordered() || c.Attempt == 0 || m.ID == 0 {
		return nil, timeline.Expired, nil
	}
	it, err := l.unfinished(r, c.Position, &timeline.Assignment{})
	if err != nil {
		return nil, 0, err
	}
	if it == nil {
		return nil, timeline.Already, nil
	}
	outdated := c.Generation != it.generation() || c.Attempt <= it.recorded || c.Attempt < it.deliveries
	if it.outstanding() || outdated {
		return nil, timeline.Expired, nil
	}
	// A stream's last extension can arrive after its close, because it has a connection of its own.
	hasLeft := m.Roams() && c.Attempt == it.deliveries && l.sessionOf(m) == nil
	if hasLeft {
		return nil, timeline.Expired, nil
	}
	if err := l.resumeName(r, it); err != nil {
		return nil, 0, err
	}
	del := l.restore(it, to(), c.Attempt, now.OracleMS)
	del.sinceUnknown = true
	return del, timeline.Extended, nil
}

// Extend sets new ack deadlines, and returns an outcome for each claim. The caller must not report
// the outcomes before the deadlines are recorded; see AfterRecording.
func (d *Dispatcher) Extend(now Times, r storage.Reader, x *wire.Extend) ([]timeline.Outcome, error) {
	outcomes := make([]timeline.Outcome, len(x.Claims))
	for i := range x.Claims {
		c := &x.Claims[i]
		l, err := d.openPartition(r, base.PartitionID{Topic: x.Topic, Partition: c.Partition}, x.Group)
		if fault.KindOf(err) == fault.NotFound {
			outcomes[i] = timeline.NotFound
			continue
		}
		if err != nil {
			return nil, err
		}
		del, outcome, err := l.claim(now, r, x.Member, c, func() *session {
			if s := l.sessionOf(x.Member); s != nil {
				return s
			}
			return d.absentSession(now.Mono, l, x.Member)
		})
		if err != nil {
			return nil, err
		}
		outcomes[i] = outcome
		if del != nil {
			d.extendDelivery(now.Mono, del, c.ExtendMS, c.Sequence)
			if del.item.cancelled {
				outcomes[i] = timeline.Already
			}
		}
		d.dropIfIdle(l)
	}
	return outcomes, nil
}
