package replica

import (
	"fmt"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// The split key halves the bytes of a range, as closely as key and partition boundaries allow.
func TestSplitKeyHalvesRange(t *testing.T) {
	type piece struct {
		logical []byte
		bytes   int
	}
	many := func(format string, n, bytes int) (list []piece) {
		for i := range n {
			list = append(list, piece{key(fmt.Sprintf(format, i)), bytes})
		}
		return list
	}
	partition := func(p base.Partition, bytes int) piece {
		return piece{keys.Partition(base.PartitionID{Topic: 1, Partition: p}), bytes}
	}
	long := strings.Repeat("tenant/", 20)
	for _, x := range []struct {
		what     string
		data     []piece
		topic    base.TopicID
		from, to string // where the middle may be; both empty: nowhere
	}{
		{"numbers", many("%04d", 1000, 1000), 0, "0400", "0600"},
		{"a long prefix", many(long+"%04d", 1000, 1000), 0, long + "0400", long + "0600"},
		{"the last is large", append(many("a%02d", 100, 1000), piece{key("b"), 150_000}), 0, "a99", "b"},
		{"the first is large", append(many("b%02d", 100, 1000), piece{key("a"), 150_000}), 0, "a\x00", "b00"},
		{"one key", []piece{{key("k"), 1_000_000}, {key("l"), 10}}, 0, "", ""},
		{"nothing", nil, 0, "", ""},
		{"partitions", []piece{partition(0, 1000), partition(1, 1000), partition(2, 3000)}, 1, "2", "2"},
		{"one partition", []piece{partition(0, 10), partition(1, 1000)}, 1, "", ""},
	} {
		g := newRig(t, userRange, func(o *Options) {
			if x.topic != 0 {
				o.State = &command.State{Descriptor: descriptor(userRange), Replica: 101, Applied: beforeFirst}
				o.State.Descriptor.Topic, o.State.Descriptor.Keyspace = x.topic, 0
				o.State.Descriptor.Span = keys.PartitionSpan(x.topic, 0, 4)
			}
		})
		b := g.eng.NewBatch(true)
		for _, p := range x.data {
			f := keys.FamilyVersion
			if x.topic != 0 {
				f = keys.FamilyTimeline
			}
			g.must(b.Set(append(keys.AppendPrefix(nil, f, p.logical), 1), make([]byte, p.bytes)))
		}
		g.must(b.Commit(false))
		at, err := g.r.SplitKey()
		if x.from == "" {
			if fault.KindOf(err) != fault.Invalid {
				t.Errorf("%s: %q, %v", x.what, at, err)
			}
			continue
		}
		g.must(err)
		got := ""
		if p, err := keys.DecodePartition(at); err == nil {
			got = fmt.Sprint(p.Partition)
		} else {
			_, user, err := keys.DecodeUser(at)
			g.must(err)
			got = string(user)
		}
		if got < x.from || got > x.to {
			t.Errorf("%s: the middle is %q", x.what, got)
		}
	}
}

// Pebble's size estimates are accurate enough to choose a split key.
func TestSplitKeyWithPebbleEstimates(t *testing.T) {
	eng, err := pebbleengine.Open(t.TempDir(), pebbleengine.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer eng.Close()
	b := eng.NewBatch(false)
	value := make([]byte, 5000)
	for i := range 2000 {
		for j := range value {
			value[j] = byte(i*j + j*j>>7)
		}
		if err := b.Set(keys.AppendVersion(nil, key(fmt.Sprintf("user/%05d", i)), 1), value); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Commit(false); err != nil {
		t.Fatal(err)
	}
	if err := eng.Flush(); err != nil {
		t.Fatal(err)
	}
	g := newRig(t, userRange, func(o *Options) { o.Engine = eng })
	at, err := g.r.SplitKey()
	if got := string(at[len(key("")):]); err != nil || got < "user/00800" || got > "user/01200" {
		t.Errorf("the middle is %q, %v", got, err)
	}
}
