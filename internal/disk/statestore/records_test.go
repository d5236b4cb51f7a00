package statestore

import (
	"bytes"
	"cmp"
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func wholeKeyspace() *command.State {
	return &command.State{Descriptor: base.RangeDescriptor{Span: keys.KeyspaceSpan(base.DefaultKeyspace)}}
}

// A replica that has garbage collected old versions returns the same records as one that has not,
// regardless of the chunk boundaries.
func TestReplicasGiveTheSameRecords(t *testing.T) {
	forEachEngine(t, func(t *testing.T, open func() *disk) {
		e, st := open(), wholeKeyspace()
		for at := range base.Timestamp(600) {
			op := mvcc.Op{
				Kind: mvcc.OpPut, Span: base.PointSpan(keys.User(base.DefaultKeyspace, fmt.Append(nil, at*at%101))),
				Value: []byte("v"),
			}
			if at%3 == 0 {
				op.Kind, op.Value = mvcc.OpDelete, nil
			}
			b := e.NewBatch(true)
			_, _, err := mvcc.Apply(b, mvcc.OneOp(op), mvcc.Commit{At: at + 1})
			if err = cmp.Or(err, b.Commit(false)); err != nil {
				t.Fatal(err)
			}
		}
		read := func(size int) (all []byte) {
			for from := []byte(nil); ; {
				records, next, err := ReadRecords(nil, e, st, from, size)
				if err != nil {
					t.Fatal(err)
				}
				if all, from = append(all, records...), next; next == nil {
					return all
				}
			}
		}
		everything := read(1 << 20)
		st.GCThreshold, st.Clock = 500, base.TimestampAt(1e9)
		whole, cut := read(1<<20), read(1)
		walk, err := mvcc.Collect(e, st.Descriptor.Span, command.Collectable(st.GCThreshold, st.Clock))
		if err != nil {
			t.Fatal(err)
		}
		garbage, _, err := walk.Next(1 << 20)
		if err = cmp.Or(err, walk.Close()); err != nil {
			t.Fatal(err)
		}
		write(t, e, func(b engine.Batch) {
			for _, key := range garbage.Keys {
				b.Delete(key)
			}
		})
		st.GCThreshold = 0
		if left := read(1 << 20); !bytes.Equal(whole, left) ||
			!bytes.Equal(cut, left) || len(left) > len(everything)/2 {
			t.Errorf("of %d bytes %d are left, and before there were %d, or %d in small parts",
				len(everything), len(left), len(whole), len(cut))
		}
	})
}

// Chunks have about the requested size, and a new record moves only the boundaries next to it.
func TestChunkBoundariesAreStable(t *testing.T) {
	e := memengine.New(memengine.Options{})
	put := func(i int) {
		t.Helper()
		b := e.NewBatch(false)
		key := keys.AppendVersion(nil, keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "k%06d", i)), 1)
		if err := b.Set(key, bytes.Repeat([]byte("v"), 50+i%100)); err != nil {
			t.Fatal(err)
		}
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
	}
	const size = 4000
	cut := func() (parts map[string]bool, total int) {
		parts = make(map[string]bool)
		for from := []byte(nil); ; {
			records, next, err := ReadRecords(nil, e, wholeKeyspace(), from, size)
			if err != nil || len(records) > (maxChunkFactor+1)*size {
				t.Fatalf("%d bytes, %v", len(records), err)
			}
			parts[string(records)] = true
			total += len(records)
			if from = next; next == nil {
				return parts, total
			}
		}
	}
	for i := range 20_000 {
		put(2 * i)
	}
	old, total := cut()
	if average := total / len(old); average < size/2 || average > 2*size {
		t.Errorf("the average is %d", average)
	}
	put(20_001)
	now, _ := cut()
	changed := 0
	for records := range now {
		if !old[records] {
			changed++
		}
	}
	if changed == 0 || changed > 10 {
		t.Errorf("one record is new, and %d parts of %d have changed", changed, len(now))
	}
}
