package replica

import (
	"container/heap"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

const (
	// leaseTimerBytes is the approximate memory of a leaseTimer, with its places in the indexes.
	leaseTimerBytes = 160
	// maxTimerDuration keeps the deadline of a timer from overflowing.
	maxTimerDuration = 100 * 365 * 24 * time.Hour
	// maxRenewalAge is the age up to which a renewal that a replica applies counts as current.
	maxRenewalAge = time.Second
	// expiryMargin is how long a lease outlasts its time to live, so that a holder that is cut off
	// learns of its loss before a rival gets its lock. etcd's client counts from the arrival of the
	// last response, which may take 250 ms, and checks the time only once a second.
	expiryMargin = 1250 * time.Millisecond
)

// leaseTimers tracks when the range's key leases expire. Every replica does so, so that an election
// does not restart the time to live. It implements lease.Observer.
//
// A timer starts when the replica applies a renewal, and runs on the monotonic clock, because the
// oracle's time can jump forward. Only for a renewal that lies further back does the replica derive
// the start from the renewal's timestamp.
type leaseTimers struct {
	r       *Replica
	now     clock.Mono // the time of the worker's iteration, while the replica applies entries
	byID    map[int64]*leaseTimer
	running timerHeap
	// undated holds the timers that cannot start until the node knows the oracle's time.
	undated []*leaseTimer
	// releasing holds the leases for which lease.Lease.NeedsRelease is true, and fresh lists those
	// that the leader has not passed to its node yet.
	releasing map[int64]struct{}
	fresh     []int64
	// earlier is a reading of the oracle's clock from before the next renewal that the replica will
	// apply. It is zero until the node has one.
	earlier oracleReading
	// restored is when the last restore of the range ended, as of the last call of load.
	restored base.Timestamp
}

// oracleReading is the oracle's time in ms since 1970, and the local time at which it was known.
type oracleReading struct {
	ms int64
	at clock.Mono
}

// age returns a lower bound on the time since a timestamp, unless the oracle's time has jumped
// forward between that timestamp and the reading.
func (o oracleReading) age(now clock.Mono, since base.Timestamp) time.Duration {
	elapsed := max(0, now.Sub(o.at))
	return max(0, milliseconds(o.ms-since.Millis()-1)+elapsed-elapsed/500)
}

// leaseTimer is the timer of one key lease.
type leaseTimer struct {
	id      int64
	ttl     time.Duration
	renewed base.Timestamp
	started clock.Mono
	index   int // in leaseTimers.running; -1 if the timer is undated or the lease is ending
	ending  bool
}

func (t *leaseTimer) expires() clock.Mono {
	return t.started.Add(min(t.ttl, maxTimerDuration) + expiryMargin)
}

// timerHeap orders timers by their expiry.
type timerHeap []*leaseTimer

func (h timerHeap) Len() int           { return len(h) }
func (h timerHeap) Less(i, j int) bool { return h[i].expires() < h[j].expires() }

func (h timerHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = i, j
}

func (h *timerHeap) Push(t any) {
	t.(*leaseTimer).index = len(*h)
	*h = append(*h, t.(*leaseTimer))
}

func (h *timerHeap) Pop() any {
	last := len(*h) - 1
	t := (*h)[last]
	(*h)[last], *h, t.index = nil, (*h)[:last], -1
	return t
}

// load replaces the timers with those of the stored leases. It keeps the timers whose leases have
// been neither renewed nor restored since.
func (k *leaseTimers) load(r *Replica) {
	old, restored := k.byID, r.state.Gaps.End()
	if restored != k.restored {
		old = nil
	}
	k.drop()
	*k = leaseTimers{r: r, restored: restored}
	if r.state.Descriptor.Keyspace == 0 || r.state.Restoring() {
		return
	}
	err := lease.Visit(r.opts.Engine, r.state.Descriptor.Span, func(l *lease.Lease) bool {
		if t := old[lease.ID(l.Key)]; t != nil && t.index >= 0 && t.renewed == l.Renewed {
			k.add(t)
			heap.Push(&k.running, t)
		}
		k.LeaseChanged(l)
		return true
	})
	if err != nil {
		r.fatal(fmt.Errorf("range %d cannot read its key leases: %w", r.id, err))
	}
}

// drop returns the memory of the timers to the pool.
func (k *leaseTimers) drop() {
	if len(k.byID) > 0 {
		k.r.opts.Watches.Put(len(k.byID) * leaseTimerBytes)
	}
	k.byID = nil
}

func (k *leaseTimers) add(t *leaseTimer) {
	if k.byID == nil {
		k.byID, k.releasing = make(map[int64]*leaseTimer), make(map[int64]struct{})
	}
	k.byID[t.id] = t
	k.r.opts.Watches.Hold(leaseTimerBytes)
}

func (k *leaseTimers) stop(t *leaseTimer) {
	if t.index >= 0 {
		heap.Remove(&k.running, t.index)
	}
}

// LeaseChanged implements lease.Observer.
func (k *leaseTimers) LeaseChanged(l *lease.Lease) {
	id := lease.ID(l.Key)
	t := k.byID[id]
	if t == nil {
		t = &leaseTimer{id: id, ttl: time.Duration(l.TTL) * time.Second, index: -1}
		k.add(t)
	}
	switch _, was := k.releasing[id]; {
	case !l.NeedsRelease():
		delete(k.releasing, id)
	case !was || l.Ending != t.ending:
		if k.releasing[id] = struct{}{}; k.r.leader != nil {
			k.fresh = append(k.fresh, id)
		}
	}
	if t.ending = l.Ending; t.ending {
		k.stop(t)
		return
	}
	if t.renewed == l.Renewed {
		return
	}
	queued := t.renewed != 0 && t.index < 0
	k.stop(t)
	t.renewed = l.Renewed
	if age, known := k.renewalAge(l.Renewed); known {
		t.started = k.now.Add(-min(age, t.ttl))
		heap.Push(&k.running, t)
	} else if !queued {
		k.undated = append(k.undated, t)
	}
}

// renewalAge returns how long ago a renewal that the replica is applying was made. That is 0 unless
// the replica lags. A jump of the oracle's time must not make a renewal look old, so a reading from
// before the renewal has to agree.
func (k *leaseTimers) renewalAge(renewed base.Timestamp) (age time.Duration, known bool) {
	if k.now == 0 { // the replica is loading its leases
		return 0, false
	}
	latest, known := k.readOracle()
	if k.r.leader == nil {
		if !known {
			return 0, false
		}
		if age = latest.age(k.now, renewed); k.earlier.ms != 0 {
			age = min(age, k.earlier.age(k.now, renewed))
		}
	}
	if age > maxRenewalAge {
		return age, true
	}
	k.earlier = latest
	return 0, true
}

func (k *leaseTimers) readOracle() (o oracleReading, known bool) {
	o.ms, o.at, known = k.r.env.OracleAnchor()
	return o, known
}

// LeaseDeleted implements lease.Observer.
func (k *leaseTimers) LeaseDeleted(key []byte) {
	if t := k.byID[lease.ID(key)]; t != nil {
		k.stop(t)
		t.ending = true
		delete(k.byID, t.id)
		delete(k.releasing, t.id)
		k.r.opts.Watches.Put(leaseTimerBytes)
	}
}

// startUndated starts the timers of earlier renewals, if the node knows the oracle's time.
func (k *leaseTimers) startUndated(now clock.Mono) {
	if len(k.undated) == 0 {
		return
	}
	latest, known := k.readOracle()
	if !known {
		return
	}
	for _, t := range k.undated {
		if t.ending || t.index >= 0 {
			continue
		}
		// A restored lease gets its full time to live when its keyspace opens.
		t.started = now.Add(-min(latest.age(now, max(t.renewed, k.r.state.Gaps.End())), t.ttl))
		heap.Push(&k.running, t)
	}
	k.undated = nil
}

// LeaseAge asks a replica how long ago a key lease was last renewed. The result is 0 if the replica
// does not know.
type LeaseAge struct {
	ID   int64
	Done func(time.Duration, error) // called once, on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (q *LeaseAge) Reject(cause error) { q.Done(0, cause) }

// Deadline implements Item.
func (q *LeaseAge) Deadline() clock.Mono { return 0 }

func (q *LeaseAge) deliver(r *Replica, now clock.Mono) {
	r.leaseTimers.startUndated(now)
	age := time.Duration(0)
	if t := r.leaseTimers.byID[q.ID]; t != nil && t.index >= 0 {
		age = max(0, now.Sub(t.started))
	}
	q.Done(age, nil)
}

// inheritedTimers is an Item that passes the running timers of a range to the range that takes over
// its leases in a split or merge. That replica would otherwise derive them from the oracle's time.
type inheritedTimers []leaseTimer

// bequeath returns the timers of the leases that a split has just moved out of the range.
func (k *leaseTimers) bequeath() inheritedTimers {
	return k.copyIf(func(key []byte) bool { return !k.r.state.Descriptor.Span.ContainsKey(key) })
}

// copyIf returns the running timers of the leases whose keys the function selects.
func (k *leaseTimers) copyIf(selects func(key []byte) bool) (list inheritedTimers) {
	for _, t := range k.running {
		if selects(lease.Key(k.r.state.Descriptor.Keyspace, t.id)) {
			list = append(list, *t)
		}
	}
	return list
}

// Reject implements Item.
func (inheritedTimers) Reject(error) {}

// Deadline implements Item.
func (inheritedTimers) Deadline() clock.Mono { return 0 }

func (list inheritedTimers) deliver(r *Replica, _ clock.Mono) {
	k := &r.leaseTimers
	for _, old := range list {
		if t := k.byID[old.id]; t != nil && t.renewed == old.renewed && !t.ending {
			k.stop(t)
			t.started = old.started
			heap.Push(&k.running, t)
		}
	}
}
