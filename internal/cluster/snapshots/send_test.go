package snapshots

import (
	"bytes"
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

const ranged = base.RangeID(7)

// pair is two nodes between which every other file gets lost, and a third one that can compete with
// the sender. Time passes only while they wait.
type pair struct {
	clock    *clock.Manual
	calls    int
	nodes    map[base.NodeID]*half
	later    []action // sorted by time
	reliable bool     // no call gets lost
}

type action struct {
	at clock.Mono
	f  func()
}

// half is a node of a pair. It implements Store for one replica at most.
type half struct {
	*pair
	id        base.NodeID
	engine    *memengine.Engine
	peers     *rpc.Peers
	snapshots *Snapshots
	ended     []bool            // SnapshotSent
	installed replica.Installer // what a replica began with
	full      error             // why it takes no files
}

func (h *half) Replica(base.RangeID) *replica.Visible       { return nil }
func (h *half) Submit(base.RangeID, replica.Item)           {}
func (h *half) DiskScarce(base.RangeID) error               { return h.full }
func (h *half) Expect(*command.State, base.ReplicaID) error { return nil }
func (h *half) Respond(_ base.RangeID, item replica.Item) {
	h.ended = append(h.ended, item.(replica.SnapshotSent).OK)
}
func (h *half) Begin(_ *command.State, _ base.ReplicaID, f replica.Installer) { h.installed = f }

// Send implements transport.Transport.
func (h *half) Send(to base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	if c := msgs[0].Call; c != nil && c.Method == wire.MethodSnapshotFile {
		if h.calls++; h.calls%2 == 0 && !h.reliable {
			return false
		}
	}
	h.after(0, func() {
		if m := msgs[0].Replication; m != nil {
			h.nodes[to].snapshots.Arrived(m)
			return
		}
		h.nodes[to].peers.Receive(h.id, msgs)
	})
	return true
}

func (p *pair) after(d time.Duration, f func()) {
	p.later = append(p.later, action{p.clock.Mono().Add(d), f})
	slices.SortStableFunc(p.later, func(a, b action) int { return cmp.Compare(a.at, b.at) })
}

// step does what is to happen next.
func (p *pair) step() {
	next := p.later[0]
	p.later = p.later[1:]
	p.clock.Advance(max(0, next.at.Sub(p.clock.Mono())))
	next.f()
}

func newPair() *pair {
	p := &pair{clock: clock.NewManual(1), nodes: make(map[base.NodeID]*half)}
	for id := base.NodeID(1); id <= 3; id++ {
		h := &half{pair: p, id: id, engine: memengine.New(memengine.Options{})}
		h.peers = rpc.New(rpc.Options{Node: id, Clock: p.clock, Transport: h})
		h.snapshots = New(Options{
			Node: id, Clock: p.clock, States: statestore.New(h.engine), Peers: h.peers, Transport: h, After: p.after,
			Observe: observe.Join(),
		}, h)
		p.nodes[id] = h
	}
	return p
}

// A snapshot of several files arrives despite lost calls, and respects the cluster's rate limit.
func TestSnapshotOutlivesLostCalls(t *testing.T) {
	p := newPair()
	from, to := p.nodes[1], p.nodes[2]
	span := base.Span{Start: keys.User(base.DefaultKeyspace, nil), End: keys.User(base.DefaultKeyspace+1, nil)}
	st := &command.State{Replica: 1, Applied: base.LogMark{Index: 9, Term: 1}, Descriptor: base.RangeDescriptor{
		Range: ranged, Span: span, SpanEpoch: 1, ConfigEpoch: 1, Protocol: base.ProtocolRaft,
		Keyspace: base.DefaultKeyspace,
		Replicas: []base.ReplicaDescriptor{
			{Node: 1, Replica: 1, Role: base.RoleVoter}, {Node: 2, Replica: 2, Role: base.RoleLearner},
		},
	}}
	b, random := from.engine.NewBatch(false), rand.NewChaCha8([32]byte{})
	if err := b.Set(keys.RangeState(ranged), command.EncodeState(nil, st)); err != nil {
		t.Fatal(err)
	}
	const values, size = 12, 1 << 20
	key := func(i int) []byte {
		return keys.AppendPrefix(nil, keys.FamilyVersion, keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "%02d", i)))
	}
	value := make([]byte, size)
	for i := range values {
		_, _ = random.Read(value)
		if err := b.Set(key(i), value); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Commit(false); err != nil {
		t.Fatal(err)
	}
	from.snapshots.Limit(2 * size)
	began := p.clock.Mono()
	from.snapshots.Send(replication.Outgoing{Node: 2, Message: replication.Message{
		Range: ranged, From: 1, To: 2, Snapshot: &replication.SnapshotMeta{Mark: st.Applied},
	}})
	for len(p.later) > 0 {
		p.step()
	}
	if len(from.ended) != 1 || !from.ended[0] || to.installed == nil {
		t.Fatalf("sending ended with %v, and the other node began with %v", from.ended, to.installed)
	}
	if err := to.installed.Install(command.EncodeState(nil, st)); err != nil {
		t.Fatal(err)
	}
	if got, ok, err := to.engine.Get(key(values - 1)); err != nil || !ok || !bytes.Equal(got, value) {
		t.Errorf("the last value is not there: %v", err)
	}
	if took := p.clock.Mono().Sub(began); took < (values-4)*time.Second/2 {
		t.Errorf("%d MiB took %v at 2 MiB a second", values, took)
	}
}
