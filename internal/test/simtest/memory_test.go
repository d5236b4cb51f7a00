package simtest

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A census counts what a process keeps in memory: the elements of every slice and map that its
// store reaches, under the name of the field. So it also counts fields that somebody adds
// later, and these need a bound too (invariant 10).
type census map[string]int

// holdsNothing lists packages whose values a census ignores: disks and network, because they
// are not the process's memory, and the simulator itself.
var holdsNothing = []string{"internal/disk/engine", "internal/test/memengine", "internal/test/simnet",
	"internal/test/simtest", "internal/network/transport",
	"internal/core/clock", "log/slog", "sync", "time",
	"google.golang.org/protobuf/internal/impl"}

// takeCensus counts everything that root reaches.
func takeCensus(root any) census {
	c := make(census)
	c.walk(reflect.ValueOf(root), "", make(map[place]bool))
	return c
}

// place is the address and type of a struct. Several paths may lead to it.
type place struct {
	at uintptr
	of reflect.Type
}

func (c census) walk(v reflect.Value, in string, seen map[place]bool) {
	switch v.Kind() {
	case reflect.Pointer:
		if !v.IsNil() {
			c.walk(v.Elem(), in, seen)
		}
	case reflect.Interface:
		c.walk(v.Elem(), in, seen)
	case reflect.Struct:
		t := v.Type()
		if v.CanAddr() {
			k := place{v.UnsafeAddr(), t}
			if seen[k] {
				return
			}
			seen[k] = true
		}
		for _, p := range holdsNothing {
			if strings.HasSuffix(t.PkgPath(), p) {
				return
			}
		}
		for i := range v.NumField() {
			if holds(t.Field(i).Type) {
				name := t.String() + "." + t.Field(i).Name
				if t.String() == "raftpb.Entry" {
					name = in + "/" + name
				}
				c.walk(v.Field(i), name, seen)
			}
		}
	case reflect.Slice, reflect.Array:
		c[in] += v.Len()
		if holds(v.Type().Elem()) {
			for i := range v.Len() {
				c.walk(v.Index(i), in, seen)
			}
		}
	case reflect.Map:
		c[in] += v.Len()
		if holds(v.Type().Elem()) {
			for it := v.MapRange(); it.Next(); {
				c.walk(it.Value(), in, seen)
			}
		}
	}
}

// holds says whether a value of this type can have elements.
func holds(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Pointer, reflect.Interface, reflect.Struct, reflect.Slice, reflect.Map:
		return true
	case reflect.Array:
		return holds(t.Elem())
	}
	return false
}

// ackDeadlinesField keeps outdated entries until it has 1024 of them, so it needs its own bound.
const ackDeadlinesField = "dispatch.expiry.list"

// most returns how many elements, or bytes, a field may have, for all ranges of a node
// together. It depends on the limits and on the number of clients, but not on the length of the
// run or on the data.
func (w *World) most(field string) int {
	l, ranges := &w.raft, len(w.ranges)
	switch field {
	case "entrycache.Cache[*go.etcd.io/raft/v3/raftpb.Entry].list":
		return min(ranges*l.CacheBytes, recentShare)/128 + ranges
	case "entrycache.Cache[*go.etcd.io/raft/v3/raftpb.Entry].list/raftpb.Entry.Data":
		return min(ranges*l.CacheBytes, recentShare)
	case "feed.Buffer.versions", "feed.Position.Key": // a buffer has at most 256 KiB
		return ranges * 256 << 10 / 8
	case "replication.Bodies.chunk":
		return ranges * 512
	case "raftpb.Message.Entries": // committed, and not applied yet: between turns only a broken replica has any
		return max(1024, ranges*(l.MaxMessageBytes/16+1))
	case "raftpb.Message.Entries/raftpb.Entry.Data":
		return ranges * (l.MaxMessageBytes + 1024)
	case "raft.run.from", "raft.run.to": // the entries of a turn: saved, sent to two replicas, committed
		return ranges * 4 * (l.MaxMessageBytes/16 + 1)
	case "raft.run.from/raftpb.Entry.Data", "base.Entry.Data":
		return ranges * 4 * (l.MaxMessageBytes + 1024)
	case "raft.unstable.entries/raftpb.Entry.Data", "raft.save.entries/raftpb.Entry.Data":
		// one entry may be larger, and the system range's do not count
		return w.unsaved + ranges*(l.MaxMessageBytes+1024)
	case "tracker.Inflights.buffer":
		return 3 * ranges * l.MaxInflightMessages
	case "scheduler.mailbox.items", "scheduler.mailbox.spare":
		return 1024 + w.mostMail() // responses and notices may exceed a mailbox's limit
	case "replica.Message.Body":
		// Only the mailboxes limit the heartbeats that pile up while a process is paused.
		return w.mostMail() * 42
	case ackDeadlinesField:
		return ranges * 2 * (1024 + 8*credits)
	case "mvcc.Garbage.Keys": // bytes of the keys that one step deletes; those of effects are long
		return 33 * 64
	case "mvcc.requestSet.applied": // two sets for each of three workers
		return 6 << 15
	case "replication.Message.Body": // of messages that wait for a save
		if w.count.HungDisks > 0 {
			return 64 << 10
		}
	case "base.Holder.Primary", "base.Holder.First", "base.Holder.Last", "base.Holder.Key", "base.Span.Start",
		"base.Span.End":
		// keys of transactions under way, and of those left behind
		return 16 << 10
	case "replica.Proposal.Envelope", "replica.appendedCommand.envelope", "logstore.Batch.val", "logstore.Batch.key":
		return 64 << 10
	}
	return 1024
}

// mostMail returns how many requests and messages fit into the mailboxes of a node's three workers.
func (w *World) mostMail() int { return 3 * cmp.Or(w.limits.Mailbox, 65536) }

// mostLog returns how many entries a log may have. It is truncated up to the last flush of the
// state store, except while a follower is catching up.
func (w *World) mostLog() uint64 {
	const perSecond, snapshot = 250, 1500
	return 2*w.keepEntries + uint64(perSecond*2*w.flushEvery.Seconds()) + snapshot
}

// lookAtMemory takes a census of every node from time to time.
func (w *World) lookAtMemory() {
	w.after(w.between(time.Second, 6*time.Second), func() {
		for _, n := range w.nodes {
			if n.up {
				w.boundedMemory(n)
			}
		}
		w.lookAtMemory()
	})
}

func (w *World) boundedMemory(n *node) {
	w.count.MemoryLooks++
	c := takeCensus(n.store)
	for _, f := range slices.Sorted(maps.Keys(c)) {
		if c[f] > w.most(f) {
			w.violated("invariant 10: node %d holds %d in %s, not at most %d", n.id, c[f], f, w.most(f))
		}
	}
	for _, v := range n.store.Replicas() {
		l := n.logs.Log(v.Descriptor.Range)
		if held := l.Last() + 1 - l.First(); held > w.mostLog() {
			w.violated("invariant 10: node %d holds %d entries of range %d, not at most %d",
				n.id, held, v.Descriptor.Range, w.mostLog())
		}
	}
}

// sum returns the sum of all counts.
func (c census) sum() int {
	n := 0
	for _, k := range c {
		n += k
	}
	return n
}

// The memory of a process does not grow with keys, versions or pending events.
func TestMemoryDoesNotGrow(t *testing.T) {
	cryptotest.SetGlobalRandom(t, 1)
	w := newWorld(Config{Seed: 1, Nodes: 3})
	w.limits, w.raft = store.Limits{}, raft.Options{CacheBytes: 1 << 10}
	w.keepEntries, w.flushEvery = 64, time.Second
	w.start()
	l := make(leaders)
	stored := 0
	storeMore := func(n int) {
		for end := stored + n; stored < end; stored++ {
			k := fmt.Sprintf("key %06d", stored)
			op := mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(logical(k)), Value: []byte(k)}
			done := 0
			count := func(_ *command.Result, err error) {
				if err != nil {
					t.Fatal(err)
				}
				done++
			}
			w.propose(l, logical(k), command.Header{Kind: command.KindTxn}, &mvcc.Txn{Then: []mvcc.Op{op}},
				time.Minute, count)
			events := make([]timeline.NewEvent, 10)
			for i := range events {
				events[i] = timeline.NewEvent{
					MessageID: fmt.Sprintf("%s.%d", k, i), DelayMS: 1 << 30, Payload: make([]byte, 50),
				}
			}
			body := &timeline.Publish{
				Batches: []timeline.Batch{{Partition: base.PartitionID{Topic: topic}, Events: events}},
			}
			w.propose(l, keys.Partition(partition(0)), command.Header{Kind: command.KindPublish}, body,
				time.Minute, count)
			w.runUntil(w.mono().Add(2*time.Minute), func() bool { return done == 2 })
		}
		w.runFor(5 * time.Second)
	}
	storeMore(100)
	before := takeCensus(w.node(1).store)
	storeMore(900)
	after := takeCensus(w.node(1).store)
	if len(w.broken) > 0 {
		t.Fatal(w.broken)
	}
	for _, c := range []census{before, after} {
		delete(c, "replication.Bodies.chunk") // a buffer of constant size, whose fill is arbitrary
	}
	t.Logf("%d elements and bytes with 100 keys and 1000 events, %d with ten times as many", before.sum(), after.sum())
	if after.sum() > before.sum()+before.sum()/4 {
		t.Errorf("memory grew with what is stored:\n%v\nthen\n%v", before, after)
	}
}

// String lists all counts that are not zero.
func (c census) String() string {
	var b strings.Builder
	for _, f := range slices.Sorted(maps.Keys(c)) {
		if c[f] > 0 {
			fmt.Fprintf(&b, "%6d %s\n", c[f], f)
		}
	}
	return b.String()
}
