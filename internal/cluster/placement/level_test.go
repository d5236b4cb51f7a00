package placement

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// The cluster's feature level is that of its oldest version.
func TestSupported(t *testing.T) {
	for _, tt := range []struct {
		levels []uint32
		want   uint32
	}{
		{[]uint32{0, 0}, 4}, {[]uint32{4, 0, 5}, 4}, {[]uint32{4, 3}, 3},
	} {
		var nodes []*catalogue.Node
		for _, l := range tt.levels {
			nodes = append(nodes, &catalogue.Node{Level: l})
		}
		if got := supported(nodes, 4); got != tt.want {
			t.Errorf("nodes with levels %v support %d, want %d", tt.levels, got, tt.want)
		}
	}
}

// writeSystem writes to the system range without the placement service. Unlike propose, it allows
// for a slow machine, because its callers run in real time.
func (p *Placement) writeSystem(t *testing.T, op mvcc.Op) {
	t.Helper()
	env, err := command.Encode(command.Header{Kind: command.KindTxn, SpanEpoch: 1}, &mvcc.Txn{Then: []mvcc.Op{op}})
	if err != nil {
		t.Fatal(err)
	}
	written := make(chan error, 1)
	p.opts.Store.Propose(1, base.SystemRange, env, p.opts.Store.Clock().Mono().Add(20*time.Second),
		func(_ command.Result, err error) { written <- err })
	if err := <-written; err != nil {
		t.Fatal(err)
	}
}

// Chains become available once all nodes support them. From then on, older versions are rejected.
func TestChainsWaitForNewVersions(t *testing.T) {
	t.Parallel()
	p := found(t, nowhere{})
	p.serving(t, base.SystemRange)
	old := catalogue.Node{
		NodeDescriptor: base.NodeDescriptor{Node: 7, Peer: "b:1", Address: "b:2"}, Level: command.ChainLevel - 1,
	}
	p.writeSystem(t, put(catalogue.NodeKey(old.Node), catalogue.NodeTable.Encode(&old)))
	p.Start()
	t.Cleanup(p.Close)
	poll.True(t, "a leader that knows the catalogue", func() bool {
		return in(p, func() bool { return p.term != nil && p.term.ready })
	})
	send := func(req *wire.PlacementRequest) func() (*wire.PlacementReply, error) {
		p.beat(1)
		p.beat(old.Node)
		return p.doFor(20*time.Second, req)
	}
	requests := []*wire.PlacementRequest{
		{CreateKeyspace: &wire.CreateKeyspace{Name: "k", Protocol: base.ProtocolChain}},
		{CreateTopic: &wire.CreateTopic{Name: "t", Partitions: 1, Protocol: base.ProtocolChain}},
		{AlterKeyspace: &wire.AlterKeyspace{Name: "default", Protocol: base.ProtocolChain}},
		{AlterKeyspace: &wire.AlterKeyspace{Name: "default", History: new(catalogue.HistoryAuto)}},
		{CreateKeyspace: &wire.CreateKeyspace{
			Name: "limited", Protocol: base.ProtocolRaft, History: new(catalogue.HistoryAuto),
		}},
	}
	for _, req := range requests {
		if _, err := send(req)(); fault.KindOf(err) != fault.Unimplemented ||
			!strings.Contains(err.Error(), "node 7") ||
			fault.As(err).Remedy == "" {
			t.Errorf("an old node: %v", err)
		}
	}
	send(&wire.PlacementRequest{CreateKeyspace: &wire.CreateKeyspace{Name: "plain", Protocol: base.ProtocolRaft}})
	poll.True(t, "a keyspace that old nodes can read", func() bool {
		k := in(p, func() *catalogue.Keyspace {
			return p.term.view.Catalogue.Keyspaces.Get(catalogue.KeyspaceKey("plain"))
		})
		return k != nil && k.History == catalogue.HistoryForever
	})
	hear := func(n catalogue.Node) uint32 {
		told := make(chan uint32, 1)
		r := &request{done: func(b []byte, err error) {
			reply := &wire.HeartbeatReply{}
			if err != nil || wire.Decode(b, reply) != nil {
				t.Error(err)
			}
			told <- reply.Level
		}}
		r.do = func(now *term, r *request) {
			body := wire.Encode(n.Level, &wire.Heartbeat{Full: true, Node: n})
			if err := now.heartbeat(r, n.Node, body); err != nil {
				r.respond(nil, err)
			}
		}
		p.box.post(func() { p.submit(r) })
		return <-told
	}
	upgraded := old
	upgraded.Level = command.ChainLevel
	hear(upgraded)
	for _, req := range requests {
		send(req)
	}
	poll.True(t, "a keyspace and a topic of chains", func() bool {
		return in(p, func() bool {
			c := p.term.view.Catalogue
			return c.Keyspaces.Get(catalogue.KeyspaceKey("k")) != nil && c.Topics.Get(catalogue.TopicKey("t")) != nil
		})
	})
	// Etcd's clients meet no boundary, unless somebody wants that.
	upgraded.Level = command.Level
	hear(upgraded)
	poll.True(t, "the level of this version", func() bool {
		return p.opts.Store.Replica(base.SystemRange).Level == command.Level
	})
	if n := in(p, func() uint64 { return p.term.view.Catalogue.Keyspace(base.DefaultKeyspace).SplitBytes }); n != 0 {
		t.Errorf("after an upgrade, the keyspace default splits above %d bytes", n)
	}
	if level := hear(old); command.Supports(level, "the cluster") != nil || level <= old.Level {
		t.Errorf("an old version is told level %d", level)
	}
}

// In a new cluster, the `default` keyspace splits automatically like any other.
func TestDefaultSplitsInNewClusters(t *testing.T) {
	p := lead(t)
	poll.True(t, "a keyspace default that splits by itself", func() bool {
		return in(p, func() bool {
			return p.term.view.Catalogue.Keyspace(base.DefaultKeyspace).SplitBytes == catalogue.DefaultSplitBytes
		})
	})
}

// After an upgrade, the level stays at that of the previous release until all nodes have converted
// their directories. A request for a new feature fails meanwhile, instead of waiting forever.
func TestLevelIsHeldUntilTheUpgradeIsFinalized(t *testing.T) {
	t.Parallel()
	p := found(t, nowhere{})
	p.serving(t, base.SystemRange)
	for _, r := range p.opts.Bootstrap.Records() { // as an earlier release has formed the cluster
		p.writeSystem(t, put(r.Key, r.Value))
	}
	p.Start()
	t.Cleanup(p.Close)
	level := func() uint32 { return p.opts.Store.Replica(base.SystemRange).Level }
	poll.True(t, "the level of the previous release", func() bool { return level() >= command.AutomaticLevel })
	err := in(p, func() error {
		p.term.raiseLevel()
		_, err := p.term.owners.levelReached(command.Level, "novelties", &request{done: func([]byte, error) {}})
		return err
	})
	p.writeSystem(t, put(catalogue.FinalizeAfterKey(), nil)) // follows any command that raiseLevel has proposed
	if err == nil || !strings.Contains(fault.As(err).Remedy, "cluster finalize") || level() != command.AutomaticLevel {
		t.Fatalf("at level %d, a new feature fails with %v", level(), err)
	}
	for next := uint32(command.AutomaticLevel + 1); next <= command.Level; next++ {
		p.writeSystem(t, put(catalogue.ConvertedKey(next), nil))
		poll.True(t, "the finalized level", func() bool { return level() == next })
	}
}

func TestSpreadingWaitsForItsLevel(t *testing.T) {
	t.Parallel()
	for level, want := range map[uint32]bool{command.SpreadLevel - 1: false, command.SpreadLevel: true} {
		p := found(t, nowhere{})
		p.serving(t, base.SystemRange)
		other := catalogue.Node{NodeDescriptor: base.NodeDescriptor{Node: 7, Peer: "b:1", Address: "b:2"}, Level: level}
		p.writeSystem(t, put(catalogue.NodeKey(other.Node), catalogue.NodeTable.Encode(&other)))
		p.Start()
		t.Cleanup(p.Close)
		poll.True(t, "the level of the other node", func() bool {
			return p.opts.Store.Replica(base.SystemRange).Level == level
		})
		got := in(p, func() bool {
			p.term.planner.plan()
			return p.term.view.SpreadOwners
		})
		if got != want {
			t.Errorf("at level %d, SpreadOwners is %t", level, got)
		}
	}
}
