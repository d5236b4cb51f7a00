package statestore

import (
	"bytes"
	"fmt"
	"hash/crc32"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// FileBytes is the target size of a snapshot file. A file can exceed it by one record and the
// overhead of the file format.
const FileBytes = 2 << 20

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func corruptKey(err error) error {
	return fault.Wrap(fault.Corrupt, err, "the state store contains a malformed key")
}

// File is one part of a range snapshot: an SSTable in the engine's format.
type File struct {
	Seq  uint32 // starts at 0
	Last bool
	Data []byte
	Sum  uint32 // CRC32C of Data
}

// SnapshotReader produces a point-in-time snapshot of a range, as a sequence of non-overlapping
// SSTables. Besides the range's records, the files contain range tombstones for all of the range's
// keys. Ingesting the files therefore replaces all older data. A SnapshotReader is not safe for
// concurrent use.
type SnapshotReader struct {
	e     engine.Engine
	snap  engine.Snapshot
	state []byte
	span  base.Span
	limit int

	seq      uint32
	family   int    // index of the current key family in keys.SpanFamilies
	from     []byte // first key of the next file; nil means the start of the current key family
	finished bool
}

// ReadSnapshot opens a snapshot of the current data of a range. The caller must close it. It fails
// with RangeNotFound if the range has no state record.
func (s *Store) ReadSnapshot(r base.RangeID) (*SnapshotReader, error) {
	snap := s.e.NewSnapshot()
	rec, ok, err := snap.Get(keys.RangeState(r))
	if err == nil && !ok {
		err = fault.New(fault.RangeNotFound, "range %d has no state record", r).OnRange(r)
	}
	var st *command.State
	if err == nil {
		st, err = command.DecodeState(rec)
	}
	if err != nil {
		snap.Close()
		return nil, err
	}
	return &SnapshotReader{
		e: s.e, snap: snap, state: rec, span: st.Descriptor.Span, limit: FileBytes,
	}, nil
}

// State returns the range's state record in the snapshot.
func (r *SnapshotReader) State() []byte { return r.state }

// Next returns the next file of the snapshot, which the caller owns. Calling Next after the last
// file is an Internal error.
//
// Next starts a new file between two key families (key prefixes for different kinds of records) if
// keys of other ranges lie in between. A single file would overlap those keys. The receiving engine
// would then have to flush them before ingesting the file, which would stall all writes.
func (r *SnapshotReader) Next() (File, error) {
	if r.finished {
		return File{}, fault.New(fault.Internal, "cannot read past the last file of a snapshot")
	}
	w := r.e.NewSST()
	for adjacent := true; adjacent; {
		full, err := r.fill(w)
		if err != nil {
			return File{}, err
		}
		if full {
			break
		}
		r.family++
		if r.finished = r.family == len(keys.SpanFamilies); r.finished {
			break
		}
		if adjacent, err = r.nextFamilyIsAdjacent(); err != nil {
			return File{}, err
		}
	}
	return r.finish(w)
}

// nextFamilyIsAdjacent reports whether the snapshot file can continue from the previous key family
// into the current one. It can do so unless the store has other ranges' keys in between.
func (r *SnapshotReader) nextFamilyIsAdjacent() (bool, error) {
	_, from := keys.FamilySpan(keys.SpanFamilies[r.family-1], r.span)
	to, _ := keys.FamilySpan(keys.SpanFamilies[r.family], r.span)
	it, err := r.snap.NewIter(from, to)
	if err != nil {
		return false, err
	}
	defer it.Close()
	return !it.First(), it.Error()
}

// fill adds the remaining records of the current key family to the file. It stops early and returns
// true if the file becomes full. Each call opens and closes its own iterator, because an iterator
// that stayed open would pin flushed memtables in memory during the whole transfer.
func (r *SnapshotReader) fill(w engine.SSTWriter) (full bool, err error) {
	lower, upper := keys.FamilySpan(keys.SpanFamilies[r.family], r.span)
	if r.from != nil {
		lower, r.from = r.from, nil
	}
	it, err := r.snap.NewIter(lower, upper)
	if err != nil {
		return false, err
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		if w.Size() >= r.limit {
			r.from = bytes.Clone(it.Key())
			return true, w.DeleteRange(lower, r.from)
		}
		v, err := it.Value()
		if err != nil {
			return false, err
		}
		if err := w.Set(it.Key(), v); err != nil {
			return false, err
		}
	}
	if err := it.Error(); err != nil {
		return false, err
	}
	return false, w.DeleteRange(lower, upper)
}

func (r *SnapshotReader) finish(w engine.SSTWriter) (File, error) {
	data, err := w.Finish()
	if err != nil {
		return File{}, err
	}
	f := File{Seq: r.seq, Last: r.finished, Data: data, Sum: crc32.Checksum(data, castagnoli)}
	r.seq++
	return f, nil
}

// Close releases the snapshot.
func (r *SnapshotReader) Close() error {
	r.finished = true
	return r.snap.Close()
}

// Installer receives the files of a snapshot in order and stages them on disk. Its Install method
// then atomically replaces the range's data with the snapshot. An Installer is not safe for
// concurrent use.
type Installer struct {
	s      *Store
	r      base.RangeID
	prefix string
	staged []string
	last   bool // the last file has arrived
	done   bool
}

// NewInstaller returns an Installer for a snapshot of range r. Several installers may be active at
// once.
func (s *Store) NewInstaller(r base.RangeID) *Installer {
	return &Installer{s: s, r: r, prefix: fmt.Sprintf("snapshot-%d-%d", r, s.staged.Add(1))}
}

// Add durably stages the next file. It ignores a duplicate of the previous file, which the sender
// retransmits if the response was lost. It fails with Corrupt if the checksum is wrong, and with
// Invalid if the file is out of order. Call Abort after an error.
func (i *Installer) Add(f File) error {
	if !i.done && len(i.staged) > 0 && int(f.Seq) == len(i.staged)-1 {
		return nil
	}
	if i.done || i.last || int(f.Seq) != len(i.staged) {
		return fault.New(fault.Invalid, "file %d of a snapshot of range %d is out of order", f.Seq, i.r).OnRange(i.r)
	}
	if crc32.Checksum(f.Data, castagnoli) != f.Sum {
		return fault.New(fault.Corrupt, "file %d of a snapshot of range %d fails its checksum", f.Seq, i.r).OnRange(i.r)
	}
	name := fmt.Sprintf("%s-%d", i.prefix, f.Seq)
	if err := i.s.e.Stage(name, f.Data); err != nil {
		return err
	}
	i.staged = append(i.staged, name)
	i.last = f.Last
	return nil
}

// Complete reports whether all files have arrived.
func (i *Installer) Complete() bool { return i.last && !i.done }

// Install atomically and durably ingests the snapshot, together with the state record of the
// receiving replica (S2). If that replica absorbs another, the same ingest stores the remnant of
// the other. If Install fails, the range's data is unchanged. The installer must not be used
// afterwards.
func (i *Installer) Install(state []byte, remnants ...*command.State) error {
	if !i.Complete() {
		i.Abort()
		return fault.New(fault.Internal, "cannot install an incomplete snapshot of range %d", i.r).OnRange(i.r)
	}
	span, err := i.stageState(state)
	for j := 0; j < len(remnants) && err == nil; j++ {
		err = i.stageRecord(remnants[j].Descriptor.Range, command.EncodeState(nil, remnants[j]))
	}
	lower, upper := keys.FamilySpan(keys.FamilyVersion, span)
	if err == nil {
		err = i.s.e.Ingest(lower, upper, i.staged...)
	}
	if err != nil {
		i.Abort()
		return err
	}
	i.done = true
	return nil
}

// stageState stages the state record. It returns the span of the range.
func (i *Installer) stageState(state []byte) (span base.Span, err error) {
	st, err := command.DecodeState(state)
	if err != nil {
		return span, err
	}
	if st.Descriptor.Range != i.r {
		return span, fault.New(fault.Internal,
			"cannot install a snapshot: the state record belongs to range %d, but the snapshot belongs to range %d",
			st.Descriptor.Range, i.r).OnRange(i.r)
	}
	return st.Descriptor.Span, i.stageRecord(i.r, state)
}

func (i *Installer) stageRecord(r base.RangeID, state []byte) error {
	w := i.s.e.NewSST()
	if err := w.Set(keys.RangeState(r), state); err != nil {
		return err
	}
	data, err := w.Finish()
	if err != nil {
		return err
	}
	name := fmt.Sprintf("%s-state-%d", i.prefix, r)
	if err := i.s.e.Stage(name, data); err != nil {
		return err
	}
	i.staged = append(i.staged, name)
	return nil
}

// Abort removes the staged files. After Install, it does nothing.
func (i *Installer) Abort() {
	if !i.done {
		i.done = true
		i.s.e.Unstage(i.staged...)
	}
}
