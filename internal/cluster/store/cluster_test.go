package store

import (
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// patience bounds every wait of a test; it is reached only by one that fails.
const patience = time.Minute

// mesh joins the nodes of a cluster in one process. Messages go through the codec and
// are delivered by a goroutine per node.
type mesh struct {
	mu    sync.Mutex
	ports map[base.NodeID]*port
	cut   map[[2]base.NodeID]bool
}

type packet struct {
	from  base.NodeID
	frame []byte
}

type port struct {
	mesh  *mesh
	node  base.NodeID
	peers *rpc.Peers
	in    chan packet
	done  chan struct{}
}

func (p *port) Send(to base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	for i := range msgs {
		if wire.Size(&msgs[i]) > transport.MaxMessage {
			return false
		}
	}
	p.mesh.mu.Lock()
	defer p.mesh.mu.Unlock()
	q := p.mesh.ports[to]
	if q == nil || p.mesh.ports[p.node] != p {
		return false
	}
	if p.mesh.cut[[2]base.NodeID{p.node, to}] {
		return true // lost on the way
	}
	select {
	case q.in <- packet{p.node, wire.AppendFrame(nil, msgs)}:
		return true
	default:
		return false
	}
}

func (p *port) run() {
	defer close(p.done)
	for pk := range p.in {
		if msgs, err := wire.DecodeMessages(pk.frame); err == nil {
			p.peers.Receive(pk.from, msgs)
		}
	}
}

// member is a node: its disks stay when its store goes.
type member struct {
	c          *cluster
	id         base.NodeID
	log, state *memengine.Engine
	store      *Store
	peers      *rpc.Peers
	port       *port
	instance   base.InstanceID
	asleep     atomic.Int64
}

var awake = clock.NewSystem()

// Mono implements clock.Clock: the machine's sleep goes by in an instant.
func (m *member) Mono() clock.Mono { return awake.Mono().Add(time.Duration(m.asleep.Load())) }

// Coarse implements clock.Clock.
func (m *member) Coarse() clock.Mono { return m.Mono() }

// WallMS implements clock.Clock.
func (m *member) WallMS() int64 { return awake.WallMS() }

type cluster struct {
	t       *testing.T
	mesh    *mesh
	members []*member
	opts    func(*Options)
}

func newCluster(t *testing.T, n int, opts func(*Options)) *cluster {
	c := &cluster{t: t, mesh: &mesh{ports: make(map[base.NodeID]*port), cut: make(map[[2]base.NodeID]bool)}, opts: opts}
	for i := range n {
		m := &member{c: c, id: base.NodeID(i + 1),
			log: memengine.New(memengine.Options{WAL: true}), state: memengine.New(memengine.Options{})}
		c.members = append(c.members, m)
		m.start()
	}
	t.Cleanup(func() {
		for _, m := range c.members {
			m.stop()
		}
	})
	return c
}

func (m *member) start() {
	m.c.t.Helper()
	if err := m.open(); err != nil {
		m.c.t.Fatal(err)
	}
	m.run()
}

// run starts what open has brought back.
func (m *member) run() {
	m.c.mesh.mu.Lock()
	m.c.mesh.ports[m.id] = m.port
	m.c.mesh.mu.Unlock()
	go m.port.run()
	m.peers.Start()
	m.store.Start()
}

// open brings back what is on the disks; nothing runs yet.
func (m *member) open() error {
	t := m.c.t
	logs, err := logstore.Open(m.log)
	if err != nil {
		return err
	}
	m.port = &port{mesh: m.c.mesh, node: m.id, in: make(chan packet, 65536), done: make(chan struct{})}
	m.peers = rpc.New(rpc.Options{Node: m.id, Clock: m, Transport: m.port})
	m.port.peers = m.peers
	o := Options{
		Machines: Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
			return raft.New(raft.Options{Start: s})
		}},
		Node: m.id, Clock: m, Tick: 20 * time.Millisecond, Log: logs, Engine: m.state, Transport: m.port,
		Peers:  m.peers,
		Logger: slog.New(slog.DiscardHandler), Fatal: func(err error) {
			t.Errorf("node %d calls itself broken: %v", m.id, err)
		},
		SystemNodes: func() []base.NodeID { return m.c.ids() }, Instance: m.instance,
	}
	if m.c.opts != nil {
		m.c.opts(&o)
	}
	st, err := Open(o)
	if err == nil {
		st.Learn(Cluster{Level: command.Level})
		m.store = st
	}
	return err
}

// unplug takes the node off the network until it starts again. A power cut must do that before it
// copies the disks, or the node would acknowledge entries that the copies lack.
func (m *member) unplug() {
	m.c.mesh.mu.Lock()
	defer m.c.mesh.mu.Unlock()
	delete(m.c.mesh.ports, m.id)
}

func (m *member) stop() {
	if m.store == nil {
		return
	}
	m.unplug()
	close(m.port.in)
	<-m.port.done
	m.peers.Close()
	if err := m.store.Close(); err != nil && fault.KindOf(err) != fault.Stopped {
		m.c.t.Errorf("closing node %d: %v", m.id, err)
	}
	m.store = nil
}

// crash cuts the node's power: what was not durable is gone.
func (m *member) crash() {
	m.unplug()
	log, state := m.log.CrashClone(nil), m.state.CrashClone(nil)
	m.stop()
	m.log, m.state = log, state
}

func (c *cluster) ids() []base.NodeID {
	ids := make([]base.NodeID, len(c.members))
	for i := range ids {
		ids[i] = base.NodeID(i + 1)
	}
	return ids
}

// isolate cuts a node off from all others, or joins it again.
func (c *cluster) isolate(id base.NodeID, cut bool) {
	c.mesh.mu.Lock()
	defer c.mesh.mu.Unlock()
	for _, m := range c.members {
		c.mesh.cut[[2]base.NodeID{id, m.id}], c.mesh.cut[[2]base.NodeID{m.id, id}] = cut, cut
	}
}

func descriptor(id base.RangeID, ks base.KeyspaceID, nodes ...base.NodeID) base.RangeDescriptor {
	d := base.RangeDescriptor{
		Range: id, Span: keys.KeyspaceSpan(ks), SpanEpoch: 1, ConfigEpoch: 1, Protocol: base.ProtocolRaft, Keyspace: ks,
	}
	for i, n := range nodes {
		d.Replicas = append(d.Replicas,
			base.ReplicaDescriptor{Node: n, Replica: base.ReplicaID(i + 1), Role: base.RoleVoter})
	}
	return d
}

func (c *cluster) create(d base.RangeDescriptor) {
	c.t.Helper()
	for _, v := range slices.Backward(d.Replicas) {
		if err := c.members[v.Node-1].store.CreateReplica(d, base.MaxTimestamp); err != nil {
			c.t.Fatal(err)
		}
	}
}

// found creates the system range and the default keyspace's on all nodes.
func (c *cluster) found() {
	c.t.Helper()
	c.create(descriptor(base.SystemRange, base.SystemKeyspace, c.ids()...))
	c.create(descriptor(base.DefaultRange, base.DefaultKeyspace, c.ids()...))
}

// leader waits until a living node serves a range.
func (c *cluster) leader(r base.RangeID) (found *member) {
	c.t.Helper()
	poll.True(c.t, fmt.Sprintf("a leader of range %d", r), func() bool {
		for _, m := range c.members {
			if m.store == nil {
				continue
			}
			if v := m.store.Replica(r); v != nil && v.Serving {
				found = m
				return true
			}
		}
		return false
	})
	return found
}

// await calls start and waits for the one answer; a second one fails the test.
func await[T any](t *testing.T, start func(done func(T, error))) (T, error) {
	t.Helper()
	type answer struct {
		v   T
		err error
	}
	ch := make(chan answer, 2)
	var once sync.Once
	start(func(v T, err error) {
		first := false
		once.Do(func() { first = true })
		if !first {
			t.Error("answered twice")
			return
		}
		ch <- answer{v, err}
	})
	select {
	case a := <-ch:
		return a.v, a.err
	case <-time.After(patience):
		t.Fatal("no answer")
		panic("not reached")
	}
}

func key(s string) []byte { return keys.User(base.DefaultKeyspace, []byte(s)) }

// owner describes the range that owns a key, as the node that knows it best does.
func (c *cluster) owner(k string) (d base.RangeDescriptor) {
	d = descriptor(base.DefaultRange, base.DefaultKeyspace)
	for _, m := range c.members {
		if m.store == nil {
			continue
		}
		for _, v := range m.store.Replicas() {
			if v.Descriptor.Span.ContainsKey(key(k)) && v.Descriptor.SpanEpoch >= d.SpanEpoch {
				d = *v.Descriptor
			}
		}
	}
	return d
}

func putEnvelope(t *testing.T, k, v string) []byte { return putAt(t, 1, k, v) }

func putAt(t *testing.T, epoch uint64, k, v string) []byte {
	t.Helper()
	env, err := command.Encode(command.Header{Kind: command.KindTxn, SpanEpoch: epoch}, &mvcc.Txn{
		Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: base.PointSpan(key(k)), Value: []byte(v)}},
	})
	if err != nil {
		t.Fatal(err)
	}
	return env
}

// propose asks the node's own replica to put a key.
func (m *member) propose(k, v string, within time.Duration) (command.Result, error) {
	m.c.t.Helper()
	d := m.c.owner(k)
	return await(m.c.t, func(done func(command.Result, error)) {
		m.store.Propose(0, d.Range, putAt(m.c.t, d.SpanEpoch, k, v), m.store.Clock().Mono().Add(within), done)
	})
}

// put puts a key at whoever leads, until it is done.
func (c *cluster) put(k, v string) base.Timestamp {
	c.t.Helper()
	var res command.Result
	poll.True(c.t, "a put", func() bool {
		var err error
		res, err = c.leader(c.owner(k).Range).propose(k, v, patience)
		if err == nil && res.Rejection != nil {
			err = res.Rejection
		}
		return err == nil
	})
	return res.Timestamp
}

// read reads a key at a node, linearizably, in the way that a gateway does.
func (m *member) read(k string) (value string, at base.Timestamp, err error) {
	t := m.c.t
	t.Helper()
	r := m.c.owner(k).Range
	v := m.store.Replica(r)
	if v == nil || v.Leader == 0 {
		return "", 0, fault.NotLeaderOf(r, 0)
	}
	body, err := await(t, func(done func([]byte, error)) {
		m.peers.Call(v.Leader, wire.MethodReadIndex, r, (&wire.ReadIndex{}).Append(nil), time.Second, done)
	})
	var b wire.ReadIndexReply
	if err == nil {
		err = b.Decode(body)
	}
	if err != nil {
		return "", 0, err
	}
	_, err = await(t, func(done func(struct{}, error)) {
		until := m.store.Clock().Mono().Add(time.Second)
		m.store.Submit(r, &replica.Wait{Mark: b.Mark, Until: until, Done: func(err error) { done(struct{}{}, err) }})
	})
	if err != nil {
		return "", 0, err
	}
	reply, err := m.store.ReadLocal(nil, r, []wire.Read{{Span: base.PointSpan(key(k))}}, b.At)
	if err != nil || len(reply.Results[0].KVs) == 0 {
		return "", b.At, err
	}
	return string(reply.Results[0].KVs[0].Value), b.At, nil
}

// wants reads a key at a node until that succeeds, and compares.
func (m *member) wants(k, value string) {
	t := m.c.t
	t.Helper()
	var got string
	poll.True(t, "a read", func() (ok bool) {
		var err error
		got, _, err = m.read(k)
		return err == nil
	})
	if got != value {
		t.Errorf("node %d reads %s=%q, not %q", m.id, k, got, value)
	}
}

// stamps fetches n timestamps at a node, until it gets them.
func (m *member) stamps(n int) (first base.Timestamp) {
	m.c.t.Helper()
	poll.True(m.c.t, "a timestamp", func() bool {
		var err error
		first, err = await(m.c.t, func(done func(base.Timestamp, error)) {
			m.store.Timestamps().FetchTimestamps(n, done)
		})
		return err == nil
	})
	return first
}
