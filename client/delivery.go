package client

import (
	"time"

	"github.com/almanacdb/almanac/client/internal/holds"
)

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
	event       Event // the application owns the event once it has taken it
	state       deliveryState
	usesCredit  bool // whether the delivery occupies one of the stream's flow-control credits
	takenAt     time.Time
	holds.Lease // runs while the state is deliveryTaken
}

// take starts the ack deadline of a queued delivery.
func (d *delivery) take(now time.Time) {
	d.state = deliveryTaken
	d.takenAt = now
	d.Start(now)
}

// supersedes reports whether d has arrived after the application lost the delivery e.
func (d *delivery) supersedes(e *Event) bool {
	return e.Attempt != 0 && d.event.Attempt > e.Attempt
}
