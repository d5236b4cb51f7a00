package pebbleengine

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func timeline(p base.Partition) []byte {
	return keys.AppendPrefix(nil, keys.FamilyTimeline, keys.Partition(base.PartitionID{Topic: 7, Partition: p}))
}

func TestSequencesLimitSSTables(t *testing.T) {
	s := newSequences()
	write := func(p base.Partition, bytes int64) { s.of(append(timeline(p), 1), nil).bytes.Add(bytes) }
	for round := range 8 {
		write(3, 2*busyBytes)
		write(5, 2*busyBytes)
		write(4, busyBytes/2) // less than is worth a file, however long
		if round == 0 {
			write(9, 2*busyBytes) // once
		}
		s.onFlush()
		after := func(p base.Partition) []byte { return []byte(sequenceEnd(string(timeline(p)))) }
		nine := timeline(9)
		if round > 1 {
			nine = nil
		}
		for _, tc := range []struct{ start, want []byte }{
			{[]byte{1}, timeline(3)},
			{[]byte{byte(keys.FamilyTimeline)}, timeline(3)},
			{timeline(2), timeline(3)},
			{timeline(3), after(3)},
			{append(timeline(3), 0xff), after(3)},
			{after(3), timeline(5)},
			{append(timeline(4), 1), timeline(5)},
			{append(timeline(5), 1), after(5)},
			{after(5), nine},
			{timeline(10), nil},
			{keys.AppendPrefix(nil, keys.FamilyMessageID, nil), nil},
		} {
			if got := s.fileLimit(tc.start); !bytes.Equal(got, tc.want) {
				t.Errorf("round %d: a file from %x ends at %x, want %x", round, tc.start, got, tc.want)
			}
		}
	}
	if q := s.of(keys.AppendVersion(nil, keys.User(2, []byte("a")), 1), nil); q != nil {
		t.Errorf("a user's key is of a sequence: %q", q.prefix)
	}
	for range 64 {
		s.onFlush()
	}
	if len(s.all) != 0 {
		t.Errorf("%d sequences are remembered although nothing is written", len(s.all))
	}
}

// When events are appended to 16 partitions concurrently, compactions mostly move their SSTables
// instead of rewriting them, and all events stay readable. Without separate SSTables, each event
// would be written about two more times.
func TestSequencesAreHardlyRewritten(t *testing.T) {
	tier.Long(t)
	e := mustOpen(t, Options{MemtableBytes: 16 << 20, FlushAge: time.Hour, FS: vfs.NewMem()})
	defer e.Close()
	const partitions, batches, events = 16, 180, 8
	payload, random := make([]byte, 6<<10), rand.NewChaCha8([32]byte{})
	number := uint64(0)
	for i := range batches {
		if i%15 == 0 { // after 11 MiB, which is what a memtable holds of small events
			if err := e.Flush(); err != nil {
				t.Fatal(err)
			}
		}
		for p := range base.Partition(partitions) {
			b := e.NewBatch(false)
			for range events {
				number++
				key := keys.AppendPosition(timeline(p), base.Position{DueMS: int64(number), Seq: number})
				random.Read(payload)
				if err := b.Set(key, payload); err != nil {
					t.Fatal(err)
				}
				meta := keys.AppendPrefix(nil, keys.FamilyPartition, fmt.Appendf(nil, "%d", p))
				if err := b.Set(meta, key); err != nil {
					t.Fatal(err)
				}
			}
			if err := b.Commit(false); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := e.Flush(); err != nil {
		t.Fatal(err)
	}
	p := e.(*Pebble)
	m := p.db.Metrics()
	for m.Compact.NumInProgress > 0 {
		runtime.Gosched()
		m = p.db.Metrics()
	}
	var flushed, rewritten uint64
	for i := range m.Levels {
		flushed += m.Levels[i].TableBytesFlushed
		rewritten += m.Levels[i].TableBytesCompacted
	}
	t.Logf("%d flushes of %d KiB, %d compactions, %d of them moves, wrote %d KiB",
		m.Flush.Count, flushed>>10, m.Compact.Count, m.Compact.MoveCount, rewritten>>10)
	if m.Compact.Count == 0 || rewritten > flushed/5 {
		t.Errorf("flushes wrote %d bytes, and %d compactions %d", flushed, m.Compact.Count, rewritten)
	}
	tables, err := p.db.SSTables()
	if err != nil {
		t.Fatal(err)
	}
	mixed := 0
	for _, level := range tables {
		for _, f := range level {
			if bytes.Compare(f.Smallest.UserKey, timeline(1)) < 0 &&
				bytes.Compare(f.Largest.UserKey, timeline(1)) > 0 && f.Size > 64<<10 {
				mixed++
			}
		}
	}
	if mixed > 0 {
		t.Errorf("%d files hold several partitions", mixed)
	}
	it, err := e.NewIter([]byte{byte(keys.FamilyTimeline)}, []byte{byte(keys.FamilyTimeline) + 1})
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	n := 0
	for ok := it.First(); ok; ok = it.Next() {
		n++
	}
	if n != partitions*batches*events || it.Error() != nil {
		t.Errorf("read %d events of %d: %v", n, partitions*batches*events, it.Error())
	}
}

// Each flush adds a small file to each sequence. On its own, Pebble would merge such files.
func TestAdjacentFilesOfASequenceAreMoved(t *testing.T) {
	e := mustOpen(t, Options{FlushAge: time.Hour, FS: vfs.NewMem()})
	defer e.Close()
	p, payload, random := e.(*Pebble), make([]byte, 1000), rand.NewChaCha8([32]byte{})
	for n := range uint64(l0FileThreshold) {
		b := e.NewBatch(false)
		for partition := range base.Partition(8) {
			random.Read(payload)
			must(t, b.Set(keys.AppendPosition(timeline(partition), base.Position{Seq: n}), payload))
			p.sequences.of(append(timeline(partition), 1), nil).bytes.Add(busyBytes)
		}
		must(t, b.Commit(false))
		must(t, e.Flush())
	}
	poll.True(t, "the compactions have ended", func() bool { return p.db.Metrics().Compact.NumInProgress == 0 })
	if c := p.db.Metrics().Compact; c.MoveCount == 0 || c.MoveCount != c.Count {
		t.Errorf("%d of %d compactions moved a file", c.MoveCount, c.Count)
	}
}

// The disk space of deleted events is reclaimed, except in the newest SSTables.
func TestDeletedSequencesFreeTheirFiles(t *testing.T) {
	e := mustOpen(t, Options{FlushAge: time.Hour, FS: vfs.NewMem()})
	defer e.Close()
	const flushes = 3 * l0FileThreshold
	commit := func(change func(b engine.Batch) error) {
		t.Helper()
		b := e.NewBatch(false)
		if err := change(b); err != nil {
			t.Fatal(err)
		}
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
		if err := e.Flush(); err != nil {
			t.Fatal(err)
		}
	}
	at := func(n uint64) []byte { return keys.AppendPosition(timeline(1), base.Position{DueMS: int64(n), Seq: n}) }
	for n := range uint64(flushes) {
		commit(func(b engine.Batch) error { return b.Set(at(n), make([]byte, 1000)) })
	}
	commit(func(b engine.Batch) error { return b.DeleteRange(at(0), at(flushes-1)) })
	files := func() (n int64) {
		m := e.(*Pebble).db.Metrics()
		return m.Total().TablesCount
	}
	for end := time.Now().Add(time.Minute); files() > l0FileThreshold+l0FileThreshold/8; runtime.Gosched() {
		if time.Now().After(end) {
			t.Fatalf("%d files are left of %d that were deleted", files(), flushes)
		}
	}
}
