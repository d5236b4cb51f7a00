package wire

import almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"

// MaxAckPositions is the maximum number of positions in one ack, nack or extension.
const MaxAckPositions = 5000

// AckKey identifies the events that can be batched into one ack.
type AckKey struct {
	Partition  uint32
	Generation uint64 // the consumer group's generation, a number that increases each time the group is reset
}

// EventID identifies an event within a subscription. An event that is redelivered after a reset of
// its group has a new ID, and so is not dropped as a duplicate.
type EventID struct {
	AckKey
	DueMS    int64
	Sequence uint64
}

// Position returns the event's place in its partition.
func (id EventID) Position() *almanacv1.Position {
	return &almanacv1.Position{DueMs: id.DueMS, Sequence: id.Sequence}
}

// Before reports whether the event precedes another one of its partition.
func (id EventID) Before(o EventID) bool {
	return id.DueMS < o.DueMS || (id.DueMS == o.DueMS && id.Sequence < o.Sequence)
}

// Receipt identifies one of an event's deliveries.
type Receipt struct {
	Attempt    uint32
	DeliveryID string // empty if the subscription does not hold the delivery
}

// OrLater returns the later of two receipts, or r if they have the same attempt.
func (r Receipt) OrLater(o Receipt) Receipt {
	if o.Attempt > r.Attempt {
		return o
	}
	return r
}
