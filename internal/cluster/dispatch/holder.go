package dispatch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// spareReportInterval is how long a holder with plenty of permits postpones a report.
const spareReportInterval = 20 * time.Millisecond

// permitHolder has the permits of one range for one limited group.
type permitHolder struct {
	parent      *Dispatcher
	group       base.GroupID
	tenure      wire.Tenure
	coordinator wire.Tenure // the latest one that is known

	permits        int
	expires        clock.Mono // when the permits become invalid
	version        uint64     // of the policy under which they were granted
	received, used uint64     // see wire.PermitReport
	spare          bool       // see wire.PermitGrant
	rateLimited    bool       // see wire.PermitGrant
	refused        bool       // the coordinator has answered the current request without a permit
	// untaken lists the deliveries that do not count against the rate yet, because they may still
	// return without having reached an application.
	untaken []*delivery

	turn    base.Partition                   // the partition that gets the next permit
	starved []*partitionDispatcher           // those that have events and credits, but no permit
	unread  map[base.Partition]base.Position // an unread event is known to follow these positions

	reported   wire.PermitReport // the latest report, without At and Active
	reportedAt clock.Mono
	reportDue  bool // the next update must send a report, even if nothing has changed
	active     bool // see wire.PermitReport
}

// busy reports whether the holder has a timeout to watch.
func (h *permitHolder) busy() bool { return h.permits+len(h.untaken)+len(h.starved) > 0 }

func (h *permitHolder) partition(p base.Partition) *partitionDispatcher {
	return h.parent.partitionFor(base.PartitionID{Topic: h.parent.limits.in.Topic, Partition: p}, h.group)
}

// permitsFor returns how many events l may deliver now. l must be ready. While permits are scarce,
// the partitions of a range take turns.
func (h *permitHolder) permitsFor(now clock.Mono, nowMS int64, l *partitionDispatcher) int {
	if h.permits == 0 || now >= h.expires || h.version < l.group.Policy.Version {
		return 0
	}
	if h.spare {
		return h.permits
	}
	for in := &h.parent.limits.in; ; h.turn++ {
		if h.turn < in.From || h.turn >= in.To {
			h.turn = in.From
		}
		if h.turn == l.partition.Partition {
			h.turn++
			return h.permits
		}
		if other := h.partition(h.turn); other != nil && other.ready(nowMS) {
			return 0
		}
	}
}

// use spends a permit on each of the events, which are now in flight.
func (h *permitHolder) use(l *partitionDispatcher, picked []pick) {
	h.permits -= len(picked)
	h.active = true
	if l.group.Policy.RateEvents == 0 {
		return
	}
	for i := range picked {
		if del := picked[i].item.flight; del != nil {
			h.untaken = append(h.untaken, del)
		}
	}
}

// refund exempts a delivery from the rate, because it has not reached an application.
func (f *limits) refund(del *delivery) {
	if h := f.holderOf(del.item.owner.group.Group); h != nil {
		if i := slices.Index(h.untaken, del); i >= 0 {
			h.untaken = slices.Delete(h.untaken, i, i+1)
		}
	}
}

// receive handles a message from a coordinator.
func (h *permitHolder) receive(now clock.Mono, m *wire.Permits) {
	switch m.Coordinator.Compare(h.coordinator) {
	case -1:
		return
	case 1:
		h.coordinator = m.Coordinator
		h.permits = 0
		h.received = 0
		h.used = 0
		h.spare = false
		h.reportDue = true
	}
	g := m.Grant
	if g == nil || m.Holder != h.tenure {
		h.reportDue = true
		return
	}
	h.refused = g.Total == h.received
	if g.Total > h.received {
		h.permits += int(g.Total - h.received)
		h.received = g.Total
		h.expires = clock.Mono(g.ReportAt).Add(permitLifetime)
	}
	h.spare = g.Spare
	h.rateLimited = g.RateLimited
	h.version = g.Version
	if now >= h.expires {
		h.permits = 0
	}
}

// update gives up the permits that the holder cannot use, and returns a report if one is due. It
// also returns whether the holder has both permits and events.
func (h *permitHolder) update(now Times, r storage.Reader) (m *wire.Permits, ready bool, err error) {
	f := &h.parent.limits
	g, err := h.parent.limitedGroup(r, h.group)
	if err != nil {
		return nil, false, err
	}
	if g == nil {
		f.holders = slices.DeleteFunc(f.holders, func(o *permitHolder) bool { return o == h })
		return nil, false, nil
	}
	if now.Mono >= h.expires || h.version < g.Policy.Version {
		h.permits = 0
	}
	h.countTaken(now.OracleMS)
	report := wire.PermitReport{
		From: f.in.From, To: f.in.To, Version: g.Policy.Version, Received: h.received, Used: h.used,
		Untaken: uint32(len(h.untaken)),
	}
	open := false
	h.starved = h.starved[:0]
	for p := f.in.From; p < f.in.To; p++ {
		l := h.partition(p)
		if l == nil {
			continue
		}
		open = true
		if g.Policy.MaxInFlight != 0 {
			report.InFlight += uint32(l.countedInFlight())
		}
		if h.permits > 0 {
			ready = ready || l.ready(now.OracleMS)
			continue
		}
		starved, err := h.hasEvents(now, r, l)
		if err != nil {
			return nil, false, err
		}
		if starved {
			h.starved = append(h.starved, l)
			report.Wanted = max(report.Wanted, uint32(min(l.credit(), h.parent.opts.BatchEvents)))
		}
	}
	if report.Wanted == 0 {
		h.refused = false
	}
	if !ready && (!h.spare || !open) {
		h.permits = 0
	}
	if !open && !h.busy() {
		f.holders = slices.DeleteFunc(f.holders, func(o *permitHolder) bool { return o == h })
	}
	report.Unused = uint32(h.permits)
	return h.reportIfDue(now.Mono, report), ready, nil
}

// countTaken moves the deliveries that an application may have taken from h.untaken to h.used.
func (h *permitHolder) countTaken(nowMS int64) {
	h.untaken = slices.DeleteFunc(h.untaken, func(del *delivery) bool {
		overdue := nowMS-del.sinceMS >= untakenTimeout.Milliseconds() && del.number < del.session.emitted
		if del.state == deliverySent && !overdue {
			return false
		}
		h.used++
		return true
	})
}

// hasEvents is like l.ready, but makes sure that an unread event exists. Otherwise a group that has
// just delivered its last event would keep asking for a permit.
func (h *permitHolder) hasEvents(now Times, r storage.Reader, l *partitionDispatcher) (bool, error) {
	if !l.ready(now.OracleMS) {
		return false, nil
	}
	at, ok := h.unread[l.partition.Partition]
	knownToExist := ok && at == l.scan
	if knownToExist || !l.mayReadNew(now.OracleMS) {
		return true, nil
	}
	found := false
	_, err := timeline.ScanDue(r, l.partition, l.scan, now.ClockMS, 1, 1, func(timeline.Event) bool {
		found = true
		return false
	})
	if err != nil {
		return false, err
	}
	if !found {
		_, err = l.pickNew(r, now.ClockMS, now.OracleMS, 1, 1, nil) // notes that nothing is left to read
		if err != nil {
			return false, err
		}
		return l.ready(now.OracleMS), nil
	}
	if h.unread == nil {
		h.unread = make(map[base.Partition]base.Position)
	}
	h.unread[l.partition.Partition] = l.scan
	return true, nil
}

func (h *permitHolder) reportIfDue(now clock.Mono, report wire.PermitReport) *wire.Permits {
	age := now.Sub(h.reportedAt)
	switch {
	case h.reportDue || (report.Wanted > 0 && age >= repeatInterval):
	case report == h.reported:
		return nil
	case h.spare && report.Unused > h.reported.Unused/2 && age < spareReportInterval:
		return nil
	}
	h.reported = report
	h.reportedAt = now
	h.reportDue = false
	report.At = h.parent.limits.timestamp(now)
	report.Active = h.active
	h.active = false
	return &wire.Permits{Group: h.group, Coordinator: h.coordinator, Holder: h.tenure, Report: &report}
}
