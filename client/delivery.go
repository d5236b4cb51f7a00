package client

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/membertime"
)

// receipt identifies one of an event's deliveries.
type receipt struct {
	attempt    uint32
	deliveryID string // empty below feature level 6
}

func (r receipt) orLater(o receipt) receipt {
	if o.attempt > r.attempt {
		return o
	}
	return r
}

// delivery is one delivery of an event. It waits in the inbox until the application takes it with
// Next or NextBatch.
type delivery struct {
	event   Event     // the application owns the event once Next or NextBatch has returned it
	takenAt time.Time // when the delivery was returned to the application; zero while it is still queued
	// dropped is set if this delivery is a duplicate and must be skipped. The application is
	// already processing the same event, or has acked it.
	dropped    bool
	usesCredit bool // whether the delivery occupies one of the stream's flow-control credits
	receipt         // of the latest delivery of this event
	// extendedBy is the duration that was last passed to Extend, or 0. The ack deadline does not
	// depend on it: that is always takenAt plus inbox.timeout,
	// because Extend shifts takenAt.
	extendedBy time.Duration
	allowed    time.Duration // the group's ack deadline when the event was sent
	extensions uint64        // number of extensions so far
	revoked    uint64        // number of extensions before the last one that shortened the deadline
	// confirmedUntil is shortly before the last ack deadline that the cluster has confirmed.
	confirmedUntil  time.Time
	unansweredSince time.Time // when the first extension after the last outcome was sent, if any
	reachedAt       time.Time // when the event's leader is last known to have heard of this member
	holders         []*holder // while there are any, holdTimer extends the deadline
	holdTimer       *time.Timer
	onExtension     func() // called when an extension has an outcome; may be nil
	settled         bool   // the application has acked or nacked the event
}

// supersedes reports whether the application has taken d after it lost the delivery e.
func (d *delivery) supersedes(e *Event) bool {
	return !d.takenAt.IsZero() && d.event.Attempt > e.Attempt
}

// unreachable reports whether the range of a delivery has ignored its extensions for longer than a
// failover takes.
func (d *delivery) unreachable(now time.Time) bool {
	return !d.unansweredSince.IsZero() && now.Sub(d.unansweredSince) > membertime.Session
}

// shorten prepares for an extension that moves the deadline to an earlier time. That extension can
// take effect without a confirmation, so the earlier ones no longer promise anything.
func (d *delivery) shorten(until time.Time) {
	d.revoked = d.extensions
	if until.Before(d.confirmedUntil) {
		d.confirmedUntil = until
	}
}

func (d *delivery) notifyLost() {
	for _, h := range d.holders {
		h.notify()
	}
}

// safeUntil returns when to signal a handler whose deadline is at+allowed. That leaves it a moment
// to stop before another member starts.
func safeUntil(at time.Time, allowed time.Duration) time.Time {
	return at.Add(allowed - min(allowed/10, time.Second))
}
