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

// BackupHold has a node hold all ranges that it orders (S7). Each try of a backup has a number of
// its own.
type BackupHold struct {
	Backup uint64
	LastMS uint32 // the holds end by themselves after this time; 0: the node only says what it orders
	// Exclude lists spans whose ranges the backup leaves out.
	Exclude []base.Span
}

// Append implements Body.
func (x *BackupHold) Append(b []byte) []byte {
	return codec.AppendSpans(codec.AppendNumbers(b, x.Backup, uint64(x.LastMS)), x.Exclude)
}

// Decode implements Body.
func (x *BackupHold) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Backup, x.LastMS = d.Uvarint(), d.Uint32()
	x.Exclude = d.Spans()
	return d.End("BackupHold")
}

// Within says whether a range begins in one of some spans.
func Within(spans []base.Span, d *base.RangeDescriptor) bool {
	return slices.ContainsFunc(spans, func(s base.Span) bool { return s.ContainsKey(d.Span.Start) })
}

// BackupHeld has the ranges that a node orders.
type BackupHeld struct{ Ranges []HeldRange }

// HeldRange is a range that is still, or was not in time. If nothing was to be held, it is any
// range.
type HeldRange struct {
	Range  base.RangeID
	Span   base.Span
	Reason string // it was not, in words; empty: it is still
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

// BackupTake has a node take a snapshot of all ranges that it holds, and let them go on with stamps
// above At.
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

// BackupTaken has the ranges in a node's snapshot.
type BackupTaken struct {
	Pause  time.Duration // for which their writes have waited
	Ranges []SavedRange
}

// SavedRange is a range as a backup has it.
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

// BackupRead asks for records of a range in a node's snapshot, from a key on. They have so many
// bytes on average.
type BackupRead struct {
	Backup     uint64
	From       []byte
	Bytes      uint32
	Known      []byte // SHA-256 of records that need not be sent
	NoThrottle bool   // the node does not rest for its clients' sake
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

// BackupRecords has records of a range as command.Load takes them.
type BackupRecords struct {
	Records []byte
	Next    []byte // the key behind them; empty: these were the last ones
	Same    bool   // they are the known ones, and not here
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

// BackupEnd has a node drop what it has for a backup.
type BackupEnd struct{ Backup uint64 }

// Append implements Body.
func (x *BackupEnd) Append(b []byte) []byte { return binary.AppendUvarint(b, x.Backup) }

// Decode implements Body.
func (x *BackupEnd) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Backup = d.Uvarint()
	return d.End("BackupEnd")
}

// Place says where the ranges of a keyspace or topic are. The zero Place is the default of a
// cluster.
type Place struct {
	Replicas int
	catalogue.Domains
}

// OpenRestored gives restored keyspaces and topics the names under which users find them, all at
// once.
type OpenRestored struct{ Owners []Restored }

// Restored is a keyspace or a topic that has all its records again.
type Restored struct {
	Keyspace base.KeyspaceID // the other id is 0
	Topic    base.TopicID
	Name     string            // which it gets
	Groups   []catalogue.Group // of the topic
}

func appendRestored(b []byte, r *Restored) []byte {
	b = codec.AppendBytes(codec.AppendNumbers(b, uint64(r.Keyspace), uint64(r.Topic)), r.Name)
	return codec.AppendList(b, r.Groups, catalogue.AppendGroup)
}

func readRestored(d *codec.Reader, r *Restored) {
	r.Keyspace, r.Topic, r.Name = base.KeyspaceID(d.Uvarint()), base.TopicID(d.Uvarint()), d.Text()
	r.Groups = codec.List(d, 10, catalogue.ReadGroup)
}
