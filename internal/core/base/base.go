// Package base defines Almanac's basic types: identifiers, timestamps, positions, spans and
// descriptors. It imports only the standard library and does no I/O.
package base

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
)

// NodeID identifies a node for the life of the cluster. It is never reused. 0 means none.
type NodeID uint64

// RangeID identifies a range. It is never reused. 0 means none.
type RangeID uint64

// ReplicaID identifies a replica of a range. It is unique within the range and never reused. 0
// means none.
type ReplicaID uint64

// KeyspaceID identifies a keyspace. It is never reused. 0 means none.
type KeyspaceID uint64

// TopicID identifies a topic. It is never reused. 0 means none.
type TopicID uint64

// GroupID identifies a consumer group of a topic. It is never reused. 0 means none.
type GroupID uint64

// Partition is the number of a partition in its topic, starting at 0.
type Partition uint32

// ClusterID identifies a cluster. Once a node has a cluster ID, the ID never changes, and the node
// rejects peers from any other cluster (R7).
type ClusterID [16]byte

// String returns the ID in hexadecimal.
func (c ClusterID) String() string { return hex.EncodeToString(c[:]) }

// IsZero reports whether the ID is unset, as it is on a node that has not joined a cluster yet.
func (c ClusterID) IsZero() bool { return c == ClusterID{} }

// InstanceID is a random number that identifies the stored state of a node. A data directory gets
// an ID when it is created. If the directory's stores are lost, it gets a new ID. 0 means unknown.
type InstanceID uint64

// These identifiers are stored on disk and must never change.
const (
	SystemRange     RangeID    = 1
	DefaultRange    RangeID    = 2
	SystemKeyspace  KeyspaceID = 1
	DefaultKeyspace KeyspaceID = 2
)

// PartitionID identifies a partition of any topic.
type PartitionID struct {
	Topic     TopicID
	Partition Partition
}

// String returns "topic/partition".
func (p PartitionID) String() string { return fmt.Sprintf("%d/%d", p.Topic, p.Partition) }

// Position is the place of an event in its partition, like an offset in Kafka. Events are ordered
// by due time, then by sequence number. The zero Position is before every event.
type Position struct {
	DueMS int64 // due time in milliseconds since 1970, by the timestamp oracle's clock
	Seq   uint64
}

// Compare returns -1, 0 or 1 if p is before, equal to or after q in a partition.
func (p Position) Compare(q Position) int {
	switch {
	case p.DueMS != q.DueMS:
		if p.DueMS < q.DueMS {
			return -1
		}
		return 1
	case p.Seq < q.Seq:
		return -1
	case p.Seq > q.Seq:
		return 1
	}
	return 0
}

// String returns the position in the form that users see, such as "1763683200123-42".
func (p Position) String() string {
	return strconv.FormatInt(p.DueMS, 10) + "-" + strconv.FormatUint(p.Seq, 10)
}

// Span is a contiguous set of logical keys, [Start, End). An empty End means that the span has no
// upper bound.
type Span struct {
	Start, End []byte
}

// PointSpan returns the span that contains only key.
func PointSpan(key []byte) Span {
	end := make([]byte, len(key)+1)
	copy(end, key)
	return Span{Start: end[:len(key):len(key)], End: end}
}

// IsPoint reports whether the span contains exactly one key.
func (s Span) IsPoint() bool {
	n := len(s.Start)
	return len(s.End) == n+1 && s.End[n] == 0 && bytes.Equal(s.End[:n], s.Start)
}

// ContainsKey reports whether key is in the span.
func (s Span) ContainsKey(key []byte) bool {
	return bytes.Compare(key, s.Start) >= 0 && (len(s.End) == 0 || bytes.Compare(key, s.End) < 0)
}

// Contains reports whether all of t is in s.
func (s Span) Contains(t Span) bool {
	if bytes.Compare(t.Start, s.Start) < 0 {
		return false
	}
	if len(s.End) == 0 {
		return true
	}
	return len(t.End) != 0 && bytes.Compare(t.End, s.End) <= 0
}

// Overlaps reports whether s and t have a key in common.
func (s Span) Overlaps(t Span) bool {
	return (len(t.End) == 0 || bytes.Compare(s.Start, t.End) < 0) &&
		(len(s.End) == 0 || bytes.Compare(t.Start, s.End) < 0)
}

// Intersect returns the keys that are in both spans. If there are none, the result's Start is not
// below its End.
func (s Span) Intersect(t Span) Span {
	if bytes.Compare(t.Start, s.Start) > 0 {
		s.Start = t.Start
	}
	if len(s.End) == 0 || len(t.End) > 0 && bytes.Compare(t.End, s.End) < 0 {
		s.End = t.End
	}
	return s
}

// Without returns the parts of s that are in none of the given spans, in key order.
func (s Span) Without(spans ...Span) (rest []Span) {
	for _, t := range Union(spans) {
		if !s.Overlaps(t) || !t.ContainsKey(t.Start) {
			continue
		}
		if bytes.Compare(s.Start, t.Start) < 0 {
			rest = append(rest, Span{Start: s.Start, End: t.Start})
		}
		if s.Start = t.End; len(t.End) == 0 || !s.ContainsKey(s.Start) {
			return rest
		}
	}
	return append(rest, s)
}

// Union returns a sorted list of spans that covers the same keys as the given spans. It merges
// spans that overlap or are adjacent.
func Union(spans []Span) []Span {
	if len(spans) == 0 {
		return nil
	}
	sorted := slices.Clone(spans)
	slices.SortFunc(sorted, func(a, b Span) int { return bytes.Compare(a.Start, b.Start) })
	merged := sorted[:1]
	for _, s := range sorted[1:] {
		last := &merged[len(merged)-1]
		switch {
		case len(last.End) > 0 && bytes.Compare(s.Start, last.End) > 0:
			merged = append(merged, s)
		case len(last.End) > 0 && (len(s.End) == 0 || bytes.Compare(s.End, last.End) > 0):
			last.End = s.End
		}
	}
	return slices.Clip(merged)
}

// PrefixEnd returns the lowest key that sorts after all keys with this prefix. If the prefix is
// empty or consists only of 0xff bytes, no such key exists, and the result is empty.
func PrefixEnd(prefix []byte) []byte {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			end := append([]byte(nil), prefix[:i+1]...)
			end[i]++
			return end
		}
	}
	return nil
}
