package wire

import (
	"encoding/binary"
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

// Append implements Body.
func (x *BackupHold) Append(b []byte) []byte {
	return codec.AppendSpans(codec.AppendNumbers(b, x.Backup, uint64(x.DurationMS)), x.Exclude)
}

// Decode implements Body.
func (x *BackupHold) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Backup, x.DurationMS = d.Uvarint(), d.Uint32()
	x.Exclude = d.Spans()
	return d.End("BackupHold")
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

// Append implements Body.
func (x *BackupHeld) Append(b []byte) []byte {
	return codec.AppendList(b, x.Ranges, func(b []byte, r *HeldRange) []byte {
		return codec.AppendBytes(codec.AppendSpan(binary.AppendUvarint(b, uint64(r.Range)), r.Span), r.Reason)
	})
}

// Decode implements Body.
func (x *BackupHeld) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Ranges = codec.List(&d, 4, func(d *codec.Reader, r *HeldRange) {
		r.Range, r.Span, r.Reason = base.RangeID(d.Uvarint()), d.Span(), d.Text()
	})
	return d.End("BackupHeld")
}

// BackupTake asks a node to take a snapshot of all ranges that it has paused for a backup, and then
// to resume writes. The field At is the timestamp of the backup. All later writes get higher
// timestamps.
type BackupTake struct {
	Backup uint64
	At     base.Timestamp
}

// Append implements Body.
func (x *BackupTake) Append(b []byte) []byte { return codec.AppendNumbers(b, x.Backup, uint64(x.At)) }

// Decode implements Body.
func (x *BackupTake) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Backup, x.At = d.Uvarint(), base.Timestamp(d.Uvarint())
	return d.End("BackupTake")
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

// Append implements Body.
func (x *BackupTaken) Append(b []byte) []byte {
	return codec.AppendList(binary.AppendUvarint(b, uint64(x.Pause)), x.Ranges, func(b []byte, r *SavedRange) []byte {
		b = codec.AppendSpan(binary.AppendUvarint(b, uint64(r.Range)), r.Span)
		b = codec.AppendNumbers(b, uint64(r.Keyspace), uint64(r.Topic), r.Applied.Index, r.Applied.Term,
			uint64(r.GCThreshold))
		return codec.AppendList(b, r.Gaps, command.AppendGap)
	})
}

// Decode implements Body.
func (x *BackupTaken) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Pause = time.Duration(d.Uvarint())
	x.Ranges = codec.List(&d, 9, func(d *codec.Reader, r *SavedRange) {
		r.Range, r.Span, r.Keyspace, r.Topic = base.RangeID(d.Uvarint()), d.Span(), base.KeyspaceID(d.Uvarint()),
			base.TopicID(d.Uvarint())
		r.Applied, r.GCThreshold = base.LogMark{Index: d.Uvarint(), Term: d.Uvarint()}, base.Timestamp(d.Uvarint())
		r.Gaps = codec.List(d, 2, command.ReadGap)
	})
	return d.End("BackupTaken")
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

// Append implements Body.
func (x *BackupRead) Append(b []byte) []byte {
	b = binary.AppendUvarint(codec.AppendBytes(binary.AppendUvarint(b, x.Backup), x.From), uint64(x.Bytes))
	return codec.AppendBool(codec.AppendBytes(b, x.Known), x.NoThrottle)
}

// Decode implements Body.
func (x *BackupRead) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Backup, x.From, x.Bytes, x.Known, x.NoThrottle = d.Uvarint(), d.Bytes(), d.Uint32(), d.Bytes(), d.Bool()
	return d.End("BackupRead")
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

// Append implements Body.
func (x *BackupEnd) Append(b []byte) []byte { return binary.AppendUvarint(b, x.Backup) }

// Decode implements Body.
func (x *BackupEnd) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Backup = d.Uvarint()
	return d.End("BackupEnd")
}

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

func appendRestored(b []byte, r *Restored) []byte {
	b = codec.AppendBytes(codec.AppendNumbers(b, uint64(r.Keyspace), uint64(r.Topic)), r.Name)
	return codec.AppendList(b, r.Groups, catalogue.AppendGroup)
}

func readRestored(d *codec.Reader, r *Restored) {
	r.Keyspace, r.Topic, r.Name = base.KeyspaceID(d.Uvarint()), base.TopicID(d.Uvarint()), d.Text()
	r.Groups = codec.List(d, 10, catalogue.ReadGroup)
}
