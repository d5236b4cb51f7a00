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

// deliveryState says who has a delivery. It only ever increases.
type deliveryState uint8

const (
	deliveryQueued deliveryState = iota // it waits for Next
	deliveryTaken                       // the application has it, even if its deadline has passed
	deliveryDone                        // the application has answered it, or it is a duplicate
	deliveryLost                        // the cluster has taken it back, and its holders have been signalled
)

// delivery is one delivery of an event. It is in inbox.held while it is queued or taken.
type delivery struct {
	event      Event // the application owns the event once it has taken it
	state      deliveryState
	usesCredit bool      // whether the delivery occupies one of the stream's flow-control credits
	receipt              // of the latest delivery of this event
	reachedAt  time.Time // when the event's leader is last known to have heard of this member
	// allowed is the group's ack deadline when the event was sent, or the length of its last
	// extension.
	allowed time.Duration

	// The remaining fields apply from the time when the application takes the delivery.
	takenAt        time.Time
	deadline       time.Time // the ack deadline that was last requested
	confirmedUntil time.Time // shortly before the last ack deadline that the cluster has confirmed

	extensions      uint64    // number of extensions so far
	revoked         uint64    // number of extensions before the last one that shortened the deadline
	unansweredSince time.Time // when the first extension after the last outcome was sent, if any
	onExtension     func()    // called when an extension has an outcome; may be nil

	holders   []*holder // while there are any, holdTimer extends the deadline
	holdTimer *time.Timer
}

// take starts the ack deadline of a queued delivery.
func (d *delivery) take(now time.Time) {
	d.state = deliveryTaken
	d.takenAt = now
	d.deadline = now.Add(d.allowed)
	d.confirmedUntil = safeUntil(now, d.allowed)
}

// expired reports whether the application still has the delivery at its ack deadline.
func (d *delivery) expired(now time.Time) bool {
	return d.state == deliveryTaken && !now.Before(d.deadline)
}

// supersedes reports whether d has arrived after the application lost the delivery e.
func (d *delivery) supersedes(e *Event) bool {
	return e.Attempt != 0 && d.event.Attempt > e.Attempt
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
