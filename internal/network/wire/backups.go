package wire

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// BackupHold asks a node to pause writes to all ranges that it leads, so that a backup can take a
// consistent snapshot (S7). The field Backup identifies one attempt of a backup.
type BackupHold struct {
	Backup uint64
	// DurationMS is the maximum length of the pause. If it is 0, the node does not pause writes,
	// and only lists the ranges that it leads.
	DurationMS uint32
	// Exclude lists key spans that are not backed up. The node skips the ranges in these spans.
	Exclude []base.Span
}

// Within reports whether the start key of a range is in one of the spans.
func Within(spans []base.Span, d *base.RangeDescriptor) bool {
	return slices.ContainsFunc(spans, func(s base.Span) bool { return s.ContainsKey(d.Span.Start) })
}

// BackupHeld is the response to BackupHold. It lists the ranges that the node leads.
type BackupHeld struct{ Ranges []HeldRange }

// HeldRange describes a range that a node has paused for a backup. It shows whether the range
// became quiescent in time, which means that its leader has applied the whole log and no key is
// locked. If BackupHold.DurationMS was 0, a HeldRange only identifies the range.
type HeldRange struct {
	Range  base.RangeID
	Span   base.Span
	Reason string // why the range did not become quiescent; empty if it did
}

// BackupTake asks a node to take a snapshot of all ranges that it has paused for a backup, and then
// to resume writes. The field At is the timestamp of the backup. All later writes get higher
// timestamps.
type BackupTake struct {
	Backup uint64
	At     base.Timestamp
}

// BackupTaken is the response to BackupTake. It lists the ranges in the node's snapshot.
type BackupTaken struct {
	Pause  time.Duration // how long writes to the ranges were paused
	Ranges []SavedRange
}

// SavedRange is the metadata that a backup stores for a range.
type SavedRange struct {
	Range       base.RangeID
	Span        base.Span
	Keyspace    base.KeyspaceID
	Topic       base.TopicID
	Applied     base.LogMark
	GCThreshold base.Timestamp
	Gaps        command.Gaps
}

// BackupRead requests the next chunk of a range's records from a node's snapshot. The chunk starts
// at the key `From`. The field `Bytes` is the desired average chunk size.
type BackupRead struct {
	Backup     uint64
	From       []byte
	Bytes      uint32
	Known      []byte // SHA-256 of a chunk that the caller already has; a matching chunk is not sent
	NoThrottle bool   // disables the throttling that protects client traffic
}

// BackupRecords is the response to BackupRead: a chunk of records in the format of command.Load.
type BackupRecords struct {
	Records []byte
	Next    []byte // the key at which the next chunk starts; empty after the last chunk
	Same    bool   // the chunk's hash equals BackupRead.Known, so Records is omitted
}

// Append implements Body.
func (x *BackupRecords) Append(b []byte) []byte {
	return codec.AppendBool(codec.AppendBytes(codec.AppendBytes(b, x.Records), x.Next), x.Same)
}

// Decode implements Body.
func (x *BackupRecords) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Records, x.Next, x.Same = d.Bytes(), d.Bytes(), d.Bool()
	return d.End("BackupRecords")
}

// BackupEnd asks a node to release everything that it holds for a backup.
type BackupEnd struct{ Backup uint64 }

// Place holds the replication factor and the placement constraints of a keyspace or topic. The zero
// value means the cluster's default.
type Place struct {
	Replicas int
	catalogue.Domains
}

// OpenRestored atomically gives restored keyspaces and topics their final names, which makes them
// visible to users.
type OpenRestored struct{ Owners []Restored }

// Restored is a keyspace or topic whose records have all been restored.
type Restored struct {
	Keyspace base.KeyspaceID // exactly one of Keyspace and Topic is set
	Topic    base.TopicID
	Name     string            // the name that users will see once the restore has finished
	Groups   []catalogue.Group // the topic's consumer groups
}
