package client

import (
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/acks"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/session"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// prefetcher is a subscription's flow control. It decides how many events to ask for, hands them to
// the application, and gives back those that the application will not take soon.
type prefetcher struct {
	mu       *sync.Mutex // that of the subscription
	inbox    *inbox
	session  *session.Session
	acks     *acks.Sender
	giveBack func(*Event)
	limit    int           // SubscribeOptions.Prefetch
	arrived  chan struct{} // signalled when the inbox has events
	onUnpark func()        // nil unless the subscription is parked

	started   bool // the application has called Next, so the server may deliver
	draining  bool // the application takes no further events
	pool      poolState
	withheld  int  // number of free credits that the server must not get
	reporting bool // a timer will set reportDue
	reportDue bool // the server must be told how many events the application has taken
}

// tryNext returns the next queued event without blocking, or nil if there is none. In that case,
// the caller waits for `accepted` events; see demand.await.
func (p *prefetcher) tryNext(counted *int, accepted int) (*Event, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.session.Closing() {
		return nil, rpcerr.Closed("the subscription")
	}
	p.started = true
	now := time.Now()
	p.noteProgress(now)
	e := p.take(now)
	if e != nil {
		accepted = 0
	}
	p.inbox.demand.await(counted, accepted)
	if e != nil && !p.reporting {
		p.reporting = true
		time.AfterFunc(membertime.TakenReport, p.reportTaken)
	}
	p.signal()
	return e, nil
}

// take returns the next queued event, or nil. It gives back those that have expired in the inbox,
// which the cluster then ends. The caller must hold p.mu.
func (p *prefetcher) take(now time.Time) *Event {
	for {
		e := p.inbox.next(now)
		if e == nil || !e.expired() {
			return e
		}
		p.giveBack(e)
	}
}

// noteProgress records that the application is active. That does not undo a stall, during which the
// queued events may have gone to other members. The caller must hold p.mu.
func (p *prefetcher) noteProgress(now time.Time) {
	if p.inbox.stalled(now) {
		p.returnQueued()
	}
	p.inbox.progressAt = now
}

func (p *prefetcher) reportTaken() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reporting, p.reportDue = false, true
	p.session.Wake()
}

// afterDeliveries follows the arrival of events in the inbox. The caller must hold p.mu.
func (p *prefetcher) afterDeliveries() {
	if p.draining || p.pool == resting {
		p.returnQueued()
	}
	p.signal()
}

// signal wakes a caller of Next if events are queued. It also wakes the sender goroutine if there
// are flow control credits to return to the server. The caller must hold p.mu.
func (p *prefetcher) signal() {
	if len(p.inbox.queue) > 0 {
		p.unpark()
		select {
		case p.arrived <- struct{}{}:
		default:
		}
	}
	if p.freeCredits() > 0 || p.inbox.demand.limited {
		p.session.Wake()
	}
}

// stopWaiting notes that a call returns without an event.
func (p *prefetcher) stopWaiting(counted *int) {
	if *counted > 0 {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.inbox.demand.await(counted, 0)
	}
}

// freeCredits returns how many more events the subscription wants now. The caller must hold p.mu.
func (p *prefetcher) freeCredits() int {
	takesEvents := p.started && !p.draining && !p.session.Closing() && p.pool != resting
	if !takesEvents || p.acks.Congested() {
		return 0
	}
	return max(p.limit-p.withheld-p.inbox.granted, 0)
}

// outgoingCredit returns the credits and the progress report to send now. The caller must hold
// p.mu.
func (p *prefetcher) outgoingCredit(report bool) []*almanacv1.SubscribeRequest {
	b := p.inbox
	credits := p.freeCredits()
	demandChanged := b.demand.update(b.taken)
	report = (report || p.reportDue || b.demand.limited) && b.taken > b.reported
	p.reportDue = false
	if credits == 0 && !demandChanged && !report && !p.session.Closing() {
		return nil
	}
	m := b.creditMessage(credits)
	if p.session.Closing() {
		m.Wanted = new(uint64(0))
	}
	return []*almanacv1.SubscribeRequest{{Request: &almanacv1.SubscribeRequest_Credit{Credit: m}}}
}

// drain makes the subscription request no further events, and return those that the application
// has not taken.
func (p *prefetcher) drain() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.draining = true
	p.returnQueued()
}

// returnQueued gives the prefetched events back to the group. The caller must hold p.mu.
func (p *prefetcher) returnQueued() {
	for {
		e := p.inbox.next(time.Now())
		if e == nil {
			return
		}
		p.giveBack(e)
	}
}

// withhold keeps the subscription n events below its Prefetch.
func (p *prefetcher) withhold(n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.withheld = n
	p.session.Wake()
}

// freeCredit asks for another event in place of one that the application still holds. It returns
// the prefetched events, because those of an unavailable range would each wait in the same way.
func (p *prefetcher) freeCredit(e *Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if d := p.inbox.deliveryOf(e); d != nil {
		p.inbox.free(d)
	}
	p.returnQueued()
	p.session.Wake()
}

// setLimited adopts the server's statement on the group's limits. The caller must hold p.mu.
func (p *prefetcher) setLimited(limited bool) {
	d := &p.inbox.demand
	if d.limited != limited {
		d.limited = limited
		p.unpark()
		p.session.Wake()
	}
	if p.surplusLimit() > 0 && !d.watching {
		d.watching = true
		time.AfterFunc(surplusTimeout, p.returnSurplus)
	}
}

// surplusLimit returns how long an event may stay in the inbox, or 0 if there is no limit. The
// caller must hold p.mu.
func (p *prefetcher) surplusLimit() time.Duration {
	switch {
	case p.pool != unpooled:
		return pooledSurplusTimeout
	case p.inbox.demand.limited:
		return surplusTimeout
	}
	return 0
}

// returnSurplus gives the prefetched events back to the group, and stops prefetching, if the
// application has left one of them in the inbox for too long.
func (p *prefetcher) returnSurplus() {
	p.mu.Lock()
	defer p.mu.Unlock()
	b, now := p.inbox, time.Now()
	b.demand.watching = false
	if p.surplusLimit() == 0 || len(b.queue) == 0 || p.session.Err() != nil {
		return
	}
	if left := p.surplusLimit() - now.Sub(b.queue[0].event.ReceivedAt); left > 0 {
		b.demand.watching = true
		time.AfterFunc(left, p.returnSurplus)
		return
	}
	p.returnQueued()
	p.restIfPooled()
	b.demand.wanted, b.demand.handling, b.demand.recent = 0, 0, [2]int{}
	p.session.Wake()
}

func (p *prefetcher) joinPool(arrived chan struct{}, slots float64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.arrived = arrived
	p.pool = resting
	p.inbox.demand.slots = slots
}

// ask requests n events for free slots, and reports whether the subscription has rested.
func (p *prefetcher) ask(n int) (rested bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	d := &p.inbox.demand
	absent := d.limited && d.waiting == 0 && time.Since(d.withdrawnAt) > longAbsence
	rested = p.pool == resting || absent
	p.pool = prefetching
	if n < d.waiting {
		d.wanted = 0 // Other queues may have filled the slots.
	}
	d.waiting, d.batch = n, 1
	return rested
}

// park follows ask, and reports whether slots may skip the subscription until it calls onUnpark.
// They may if asking again would neither yield an event nor change the demand.
func (p *prefetcher) park(onUnpark func()) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	d := &p.inbox.demand
	demandVaries := d.limited && d.slots >= 2 // with the number of free slots; see eventSource.ask
	if demandVaries || p.pool == resting || len(p.inbox.queue) > 0 {
		return false
	}
	p.onUnpark = onUnpark
	return true
}

// unpark makes slots ask the subscription again. The caller must hold p.mu.
func (p *prefetcher) unpark() {
	if p.onUnpark != nil {
		p.onUnpark()
		p.onUnpark = nil
	}
}

func (p *prefetcher) isLimited() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.inbox.demand.limited
}

func (p *prefetcher) stopAsking() {
	p.mu.Lock()
	defer p.mu.Unlock()
	d := &p.inbox.demand
	if d.waiting > 0 {
		d.withdrawnAt = time.Now()
	}
	d.waiting = 0
	d.wanted = 0
	d.handling = 0
	if d.limited { // Other groups are not told the demand.
		p.unpark()
		p.session.Wake()
	}
}

// restIfPooled stops the prefetching of a pooled subscription. The caller must hold p.mu.
func (p *prefetcher) restIfPooled() {
	if p.pool == prefetching {
		p.pool = resting
		p.inbox.demand.waiting = 0
	}
}

// In a limited group, a prefetched event uses up a part of the limit that an idle member may need.
// A subscription therefore tells the server how many deliveries its application is about to take.

const (
	// demandHorizon is the processing time for which a member of a limited group prefetches events.
	demandHorizon = 10 * time.Millisecond
	// surplusTimeout is how long such a member keeps an event that its application does not take.
	surplusTimeout = 100 * time.Millisecond
)

// demand estimates how many events an application will take next. The mutex of the Subscription
// protects it.
type demand struct {
	limited  bool          // see almanacv1.Deliveries
	waiting  int           // number of events that the blocked calls of Next and NextBatch accept
	batch    int           // number of events that the latest of those calls accepted
	handling time.Duration // moving average of the time from taking an event to its ack; 0 if unknown
	slots    float64       // the queue's share of the slots of a worker with weights; otherwise 0
	// recent counts the acks in the current and the previous period of surplusTimeout.
	recent      [2]int
	periodBegan time.Time
	withdrawnAt time.Time // see eventSource.withdrawDemand

	wanted   uint64  // the next value of SubscribeCredit.wanted
	reported *uint64 // its last value; nil if that message had none
	watching bool    // a timer will call returnSurplus
}

// acked notes that the application has finished an event that it took at the given time.
func (d *demand) acked(takenAt time.Time) {
	now := time.Now()
	if took := max(now.Sub(takenAt), 1); d.handling == 0 {
		d.handling = took
	} else {
		d.handling += (took - d.handling) / 8
	}
	d.advance(now)
	d.recent[0]++
}

func (d *demand) advance(now time.Time) {
	if age := now.Sub(d.periodBegan); age >= 2*surplusTimeout {
		d.recent, d.periodBegan = [2]int{}, now
	} else if age >= surplusTimeout {
		d.recent, d.periodBegan = [2]int{0, d.recent[0]}, now
	}
}

// update recomputes d.wanted after `taken` deliveries, and reports whether the server must be told.
// An application that handles events quickly gets some in advance, but not more than it has
// recently handled. That bounds the burst after its process was suspended.
func (d *demand) update(taken uint64) bool {
	if !d.limited {
		return d.reported != nil
	}
	ahead := 0
	if d.advance(time.Now()); d.handling > 0 {
		ahead = int(demandHorizon/d.handling) * d.batch
		ahead = max(ahead, int(d.slots*float64(demandHorizon)/float64(d.handling)))
		ahead = min(ahead, d.recent[0]+d.recent[1])
	}
	d.wanted = max(d.wanted, taken+uint64(d.waiting+ahead))
	return d.reported == nil || *d.reported != d.wanted
}

// addTo completes a credit message.
func (d *demand) addTo(m *almanacv1.SubscribeCredit) {
	if d.reported = nil; d.limited {
		d.reported = new(d.wanted)
	}
	m.Wanted = d.reported
}

// await replaces a call's part of d.waiting, which is *counted, by n. A large batch counts only as
// far as the application has recently handled as many events.
func (d *demand) await(counted *int, n int) {
	if d.limited {
		n = min(n, 1+d.recent[0]+d.recent[1])
	}
	d.waiting, *counted = d.waiting-*counted+n, n
	if n > 0 {
		d.batch = n
	}
}
