package client

import (
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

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
		ahead = min(int(demandHorizon/d.handling)*d.batch, d.recent[0]+d.recent[1])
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
