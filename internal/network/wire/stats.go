package wire

import (
	"time"
)

// SeriesStep is the interval between two points of a Series.
const SeriesStep = 10 * time.Second

// Stats is the response to MethodStats. It holds a node's recent metrics, and the lag of the
// consumer groups in the ranges that the node leads.
type Stats struct {
	Step   int64 // time of the last points, in SeriesStep intervals since 1970 (by the oracle)
	Series []Series
	Groups []GroupLag // the most lagging groups, then one unnamed entry for all other groups
}

// Series holds the most recent points of a metric, the oldest first.
type Series struct {
	Metric string
	IsMax  bool // each point is a maximum duration in ms, rather than a count
	Points []uint64
}

// GroupLag is the backlog of a consumer group in the ranges that a node leads.
type GroupLag struct {
	Topic, Group        string
	Lag, Retrying, Dead uint64
	OldestMS            int64  // due time of the first event that is not settled; 0 if there is none
	LastDeadMS          int64  // see timeline.Backlog
	ReadyMS             int64  // see timeline.Backlog
	Unfailed            uint64 // see timeline.Backlog
	BlockedKeys         uint64 // see timeline.Backlog
}

// Problems is the response to MethodProblems. It lists the problems that a node has diagnosed in
// itself, one sentence each.
type Problems struct{ Texts []string }

// GroupHourRequest requests the last hour of statistics for a consumer group, or for all groups of
// the topic if Group is empty.
type GroupHourRequest struct{ Topic, Group string }

// GroupHour is the response to a GroupHourRequest. It holds one node's statistics for the group.
type GroupHour struct {
	Minute  int64         // the minute of the last entry, counted from 1970 by the timestamp oracle
	Minutes []GroupMinute // the oldest first; empty if the node has no statistics for the group
}

// GroupMinute holds a node's statistics for one consumer group during one minute. Delivered counts
// the events that this node delivered to its clients, and Acked counts the events that those
// clients acked. Lag is the group's backlog at the end of the minute, in the ranges that this node
// leads.
type GroupMinute struct {
	Delivered, Acked uint32
	Lag              uint32
	LateMS           uint32 // the longest delay between an event's due time and its first delivery
}
