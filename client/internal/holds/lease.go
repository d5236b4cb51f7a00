package holds

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// Lease is the right of a member to process an event until its ack deadline.
type Lease struct {
	ID           wire.EventID
	wire.Receipt // of the latest delivery of this event
	// Allowed is the group's ack deadline when the event was sent, or the length of its last
	// extension.
	Allowed time.Duration

	// The remaining fields apply from the time when the application takes the delivery.
	running        bool      // the application has it, even if its deadline has passed
	deadline       time.Time // the ack deadline that was last requested
	confirmedUntil time.Time // shortly before the last ack deadline that the cluster has confirmed

	extensions      uint64    // number of extensions so far
	revoked         uint64    // number of extensions before the last one that shortened the deadline
	unansweredSince time.Time // when the first extension after the last outcome was sent, if any
	onExtension     func()    // called when an extension has an outcome; may be nil

	holders   []*Holder // while there are any, holdTimer extends the deadline
	holdTimer *time.Timer
}

// Start starts the ack deadline.
func (l *Lease) Start(now time.Time) {
	l.running = true
	l.deadline = now.Add(l.Allowed)
	l.confirmedUntil = safeUntil(now, l.Allowed)
}

// End stops all extensions, because the event is answered or lost.
func (l *Lease) End() { l.running = false }

// ConfirmedUntil returns until when no other member can have the event. It is zero before Start.
func (l *Lease) ConfirmedUntil() time.Time { return l.confirmedUntil }

// Release undoes [Keeper.Hold].
func (l *Lease) Release(h *Holder) {
	l.holders = slices.DeleteFunc(l.holders, func(o *Holder) bool { return o == h })
	if len(l.holders) == 0 {
		l.holdTimer.Stop()
	}
}

// Expired reports whether the application still has the delivery at its ack deadline.
func (l *Lease) Expired(now time.Time) bool {
	return l.running && !now.Before(l.deadline)
}

// unreachable reports whether the range of a delivery has ignored its extensions for longer than a
// failover takes.
func (l *Lease) unreachable(now time.Time) bool {
	return !l.unansweredSince.IsZero() && now.Sub(l.unansweredSince) > membertime.Session
}

// shorten prepares for an extension that moves the deadline to an earlier time. That extension can
// take effect without a confirmation, so the earlier ones no longer promise anything.
func (l *Lease) shorten(until time.Time) {
	l.revoked = l.extensions
	if until.Before(l.confirmedUntil) {
		l.confirmedUntil = until
	}
}

// NotifyLost signals all holders.
func (l *Lease) NotifyLost() {
	for _, h := range l.holders {
		h.NotifyLost()
	}
}

// safeUntil returns when to signal a handler whose deadline is at+allowed. That leaves it a moment
// to stop before another member starts.
func safeUntil(at time.Time, allowed time.Duration) time.Time {
	return at.Add(allowed - min(allowed/10, time.Second))
}
