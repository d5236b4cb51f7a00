package snapshots

import (
	"hash/crc32"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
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
					in, _ := book.begin(clock.Mono(time.Duration(i)*time.Minute), states, base.NodeID(from), m)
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
		from.sendSnapshot(t)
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

// sendSnapshot stores 12 MiB, and starts to send them to node 2.
func (h *half) sendSnapshot(t *testing.T) {
	st := &command.State{Replica: 1, Applied: base.LogMark{Index: 9, Term: 1}, Descriptor: base.RangeDescriptor{
		Range: ranged, Span: keys.KeyspaceSpan(base.DefaultKeyspace), SpanEpoch: 1, ConfigEpoch: 1,
		Protocol: base.ProtocolRaft, Keyspace: base.DefaultKeyspace,
	}}
	b := h.engine.NewBatch(false)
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
	h.snapshots.Send(replication.Outgoing{Node: 2, Message: replication.Message{
		Range: ranged, From: 1, To: 2, Snapshot: &replication.SnapshotMeta{Mark: st.Applied},
	}})
}

// Each file takes 16 s at the rate limit, while a rival and stale files keep arriving.
func TestSlowTransferSurvivesRivalsAndStaleFiles(t *testing.T) {
	for _, limited := range []base.NodeID{1, 2} {
		p := newPair()
		p.reliable = true
		from, to, rival := p.nodes[1], p.nodes[2], p.nodes[3]
		p.nodes[limited].snapshots.Limit(128 << 10)
		from.sendSnapshot(t)
		for _, at := range []time.Duration{10 * time.Second, 30 * time.Second} {
			p.after(at, func() {
				if !to.snapshots.Receiving(ranged) {
					t.Errorf("after %v, the transfer counts as silent", at)
				}
				rival.sendSnapshot(t)
				for seq := range uint32(2) {
					stale := &wire.SnapshotFile{Range: ranged, ID: 1, Seq: seq}
					if _, err := to.snapshots.incoming.begin(p.clock.Mono(), to.snapshots.opts.States, 1, stale); err == nil {
						t.Errorf("the stale file %d was accepted", seq)
					}
				}
			})
		}
		for len(p.later) > 0 {
			p.step()
		}
		if !slices.Equal(from.ended, []bool{true}) || !slices.Equal(rival.ended, []bool{false, false}) {
			t.Errorf("the transfer ended with %v, and its rivals with %v", from.ended, rival.ended)
		}
	}
}

func TestRivalReplacesTheTransferOfADeadSender(t *testing.T) {
	p := newPair()
	p.nodes[1].sendSnapshot(t)
	for !p.nodes[2].snapshots.Receiving(ranged) {
		p.step()
	}
	p.later = nil
	p.after(maxSilence, func() { p.nodes[3].sendSnapshot(t) })
	for len(p.later) > 0 {
		p.step()
	}
	if got := p.nodes[3].ended; !slices.Equal(got, []bool{true}) {
		t.Errorf("the rival ended with %v", got)
	}
}
