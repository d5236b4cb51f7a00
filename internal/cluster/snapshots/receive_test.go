package snapshots

import (
	"hash/crc32"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// Two nodes that both believe they are the leader may send snapshots concurrently. The second
// snapshot's first file aborts the first snapshot while one of its files is being written.
func TestSnapshotsFromTwoSendersAtOnce(t *testing.T) {
	states := statestore.New(memengine.New(memengine.Options{}))
	book := arrivals{ranges: make(map[base.RangeID]*incoming)}
	sst := func() []byte {
		w := memengine.New(memengine.Options{}).NewSST()
		if err := w.Set(keys.User(1, []byte("k")), nil); err != nil {
			t.Fatal(err)
		}
		b, err := w.Finish()
		if err != nil {
			t.Fatal(err)
		}
		return b
	}()
	sum := crc32.Checksum(sst, crc32.MakeTable(crc32.Castagnoli))
	var senders sync.WaitGroup
	for from := range 3 {
		senders.Go(func() {
			for i := range 50 {
				m := &wire.SnapshotFile{Range: 7, ID: uint64(i)}
				for m.Seq = range 4 {
					in := book.begin(0, states, base.NodeID(from), m)
					if in == nil || in.add(statestore.File{Seq: m.Seq, Last: m.Seq == 3, Data: sst, Sum: sum}) != nil {
						break // another's came between
					}
				}
			}
		})
	}
	senders.Wait()
	if len(book.ranges) != 1 {
		t.Errorf("%d snapshots are being received", len(book.ranges))
	}
}

// The staged files are deleted if the sender dies during a transfer, or if the receiver rejects a
// file because its disk is full.
func TestPartialSnapshotIsDeleted(t *testing.T) {
	for _, full := range []bool{false, true} {
		p := newPair()
		from, to := p.nodes[1], p.nodes[2]
		st := &command.State{Replica: 1, Applied: base.LogMark{Index: 9, Term: 1}, Descriptor: base.RangeDescriptor{
			Range: ranged, Span: keys.KeyspaceSpan(base.DefaultKeyspace), SpanEpoch: 1, ConfigEpoch: 1,
			Protocol: base.ProtocolRaft, Keyspace: base.DefaultKeyspace,
		}}
		b := from.engine.NewBatch(false)
		if err := b.Set(keys.RangeState(ranged), command.EncodeState(nil, st)); err != nil {
			t.Fatal(err)
		}
		for i := range byte(12) {
			if err := b.Set(keys.AppendPrefix(nil, keys.FamilyVersion, keys.User(base.DefaultKeyspace, []byte{i})),
				make([]byte, 1<<20)); err != nil {
				t.Fatal(err)
			}
		}
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
		from.snapshots.Send(replication.Outgoing{Node: 2, Message: replication.Message{
			Range: ranged, From: 1, To: 2, Snapshot: &replication.SnapshotMeta{Mark: st.Applied},
		}})
		for len(to.snapshots.incoming.ranges) == 0 || p.calls < 6 {
			p.step()
		}
		half := to.snapshots.incoming.ranges[ranged]
		if to.snapshots.Tidy(); len(to.snapshots.incoming.ranges) != 1 {
			t.Fatal("a snapshot that is under way was deleted")
		}
		if full {
			to.full = fault.New(fault.DiskFull, "the disk is full")
			for len(p.later) > 0 {
				p.step()
			}
		} else {
			p.clock.Advance(abandonTimeout + time.Second)
			to.snapshots.Tidy()
		}
		if len(to.snapshots.incoming.ranges) != 0 || half.files.Add(statestore.File{}) == nil {
			t.Errorf("the files are still there; full: %v", full)
		}
	}
}
