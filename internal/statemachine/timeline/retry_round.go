package timeline

// A redrive or a replay restarts an event's attempt numbers, so they cannot tell its deliveries
// from earlier ones. Each therefore starts a new *round* of the event. A delivery carries its round
// in the high bits of its generation, which every member repeats in its acks and nacks.

const (
	roundShift = 40
	// AnyRound matches the current round of every event.
	AnyRound = 1<<16 - 1
)

// newRound returns the round that starts at the given time. A member can lose a delivery only as
// time passes, so two rounds that must differ have different times.
func newRound(clockMS int64) uint16 { return uint16(clockMS%(AnyRound-1)) + 1 }

// nextRound returns the round after a restart or a rewind. One millisecond can have several.
func nextRound(round uint16) uint16 { return round%(AnyRound-1) + 1 }

// InRound returns the generation of a delivery in the given round of its event.
func InRound(generation uint64, round uint16) uint64 { return generation | uint64(round)<<roundShift }

// GroupGeneration returns the group's part of the generation of a delivery.
func GroupGeneration(generation uint64) uint64 { return generation &^ (AnyRound << roundShift) }

// RoundOf returns the event's part of the generation of a delivery.
func RoundOf(generation uint64) uint16 { return uint16(generation >> roundShift) }

// SameRound reports whether the round that an ack or a failure names matches that of its event.
func SameRound(named, current uint16) bool { return named == current || named == AnyRound }
