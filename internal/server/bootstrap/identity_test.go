package bootstrap

import (
	"encoding/hex"
	"errors"
	"log/slog"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// The identity copy is written after the record in the log store. If the log store's record is from
// an earlier start, the store has lost its most recent writes.
func TestLogStoreOlderThanIdentityCopyIsCorrupt(t *testing.T) {
	p := places(t, 1)[0]
	first := p.start(t)
	if err := first.self.FormAlone(); err != nil {
		t.Fatal(err)
	}
	first.stop()
	second := p.start(t)
	second.stop()
	b := second.log.NewBatch()
	b.SetNode(first.self.Identity().Encode())
	if err := b.Commit(true); err != nil {
		t.Fatal(err)
	}
	dir, err := datadir.Open(p.path)
	if err != nil {
		t.Fatal(err)
	}
	defer dir.Close()
	if err := NewSelf(base.NodeDescriptor{}, slog.New(slog.DiscardHandler)).
		Load(second.log, dir); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("%v", err)
	}
}

// A node whose stores were quarantined keeps its node ID and gets a new instance ID, even if Renew
// has to run twice. The old stores can no longer be used.
func TestRenew(t *testing.T) {
	p := places(t, 1)[0]
	x := p.start(t)
	if err := x.self.FormAlone(); err != nil {
		t.Fatal(err)
	}
	before := x.self.Descriptor()
	x.stop()
	dir, err := datadir.Open(p.path)
	if err != nil {
		t.Fatal(err)
	}
	defer dir.Close()
	if err := errors.Join(Renew(dir), Renew(dir)); err != nil {
		t.Fatal(err)
	}
	load := func(log *logstore.Store) (base.NodeDescriptor, error) {
		self := NewSelf(base.NodeDescriptor{}, slog.New(slog.DiscardHandler))
		err := self.Load(log, dir)
		return self.Descriptor(), err
	}
	if _, err := load(x.log); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("the lost store is back: %v", err)
	}
	for start := range uint64(2) {
		empty := x.log
		if start == 0 {
			if empty, err = logstore.Open(memengine.New(memengine.Options{WAL: true})); err != nil {
				t.Fatal(err)
			}
			x.log = empty
		}
		after, err := load(empty)
		if want := (base.Incarnation{Directory: 3, Starts: start + 1}); err != nil || after.Node != before.Node ||
			after.Instance == before.Instance || after.Incarnation != want {
			t.Errorf("it was %+v and is %+v: %v", before, after, err)
		}
	}
	if empty, err := logstore.Open(memengine.New(memengine.Options{WAL: true})); err != nil {
		t.Fatal(err)
	} else if _, err := load(empty); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("the new store is lost too: %v", err)
	}
}

// These bytes are on disk: they must never change while the format stays.
func TestNodeRecordOnDisk(t *testing.T) {
	n := base.NodeDescriptor{Node: 1, Peer: "a:2"}
	id := &Identity{
		Node: 1, Instance: 7, Directory: 2, Starts: 300, Founded: true,
		Bootstrap: catalogue.Bootstrap{Cluster: base.ClusterID{9}, Nodes: []base.NodeDescriptor{n}},
		Known:     []base.NodeDescriptor{n},
		System: base.RangeDescriptor{
			Range: base.SystemRange, SpanEpoch: 1, ConfigEpoch: 5, Protocol: base.ProtocolRaft,
		},
	}
	zeros := func(n int) string { return strings.Repeat("00", n) }
	node := "01" + "00" + "03613a32" + "00" + "00" + zeros(8) + "00" + "00" + "00"
	want := "01" + "01" + zeros(7) + "07" + "02" + "ac02" + "09" + zeros(15) + "01" + node + "01" + "01" + node +
		"01" + "00" + "00" + "01" + "05" + "01" + "00" + "00" + "00" + "00"
	if got := hex.EncodeToString(id.Encode()); got != want {
		t.Errorf("the node record is\n%s on disk, want\n%s", got, want)
	}
}
