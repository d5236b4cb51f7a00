package events_test

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/test/bufconn"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/gateway/grpcapi"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/clienttest"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/mutation"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// The flow suite runs what hands out events from end to end in one process: dispatchers,
// a gateway's sessions, lanes and streams, and clients are the product's; the node that
// orders the ranges, the link to it, the memory that others use, and the applications are
// simulated. Time passes as fast as all allow. One seed draws one plan: how fast members
// are, what they prefetch, what is lost, when memory is full, whether a member vanishes or hangs.

var (
	flowSeed  = flag.Uint64("flowseed", 0, "run this seed of the flow suite alone")
	flowSeeds = flag.Int("flowseeds", 0, "run this many seeds of the flow suite")
)

const (
	flowRanges     = 2
	flowPartitions = 2 // of each range
	flowGroup      = base.GroupID(1)
	flowEnd        = 30 * time.Minute // of virtual time: all must be done
)

var (
	flowTopic  = catalogue.Topic{ID: 7, Name: "t", Partitions: flowRanges * flowPartitions}
	theGroup   = catalogue.Group{ID: flowGroup, Name: "g"}
	flowLeader = base.NodeID(2)
)

// flowWorld is one run.
type flowWorld struct {
	rng     *rand.Rand // guarded by mu
	e       engine.Engine
	clock   clock.Clock
	gateway *store.Store
	peers   *rpc.Peers
	events  *events.Gateway
	pool    *admission.Pool
	ranges  []base.RangeDescriptor
	lost    float64 // part of the batches that are lost
	conn    *bufconn.Listener
	there   chan wire.Message // to the orderer
	back    chan wire.Message // from the orderer

	mu       sync.Mutex
	orderers map[base.RangeID]*dispatch.Dispatcher
	opened   int // sessions
	handled  map[string]int
	excused  map[string]bool // a member that vanished was working on it
	vanishes bool            // a member does, or hangs: what waited for it comes again
	acked    int
	wrong    []string
}

func (w *flowWorld) violated(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.wrong = append(w.wrong, fmt.Sprintf(format, args...))
}

func (w *flowWorld) between(from, to time.Duration) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return from + time.Duration(w.rng.Int64N(int64(to-from)+1))
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// Send implements transport.Transport for the gateway.
func (w *flowWorld) Send(_ base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	for _, m := range msgs {
		w.there <- m
	}
	return true
}

// carry is a link in one direction: in order, with delay.
func (w *flowWorld) carry(ctx context.Context, from <-chan wire.Message, to func(wire.Message)) {
	for {
		select {
		case m := <-from:
			<-time.After(w.between(time.Millisecond, 20*time.Millisecond))
			to(m)
		case <-ctx.Done():
			return
		}
	}
}

// order is the orderer's node: it answers the gateway.
func (w *flowWorld) order(m wire.Message) {
	c := m.Call
	if c == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	d, now, reply := w.orderers[c.Range], w.clock.Mono(), &wire.Reply{ID: c.ID}
	switch c.Method {
	case wire.MethodSessionOpen:
		var o wire.SessionOpen
		must(o.Decode(c.Body))
		id := dispatch.SessionID{Gateway: 1, ID: o.Session}
		if !o.Refresh {
			w.opened++
			var parts []base.PartitionID
			for _, p := range o.Partitions {
				parts = append(parts, base.PartitionID{Topic: o.Topic, Partition: p})
			}
			must(d.Open(now, w.e, id, parts, o.Group))
		}
		next, ok := d.Refresh(now, id,
			dispatch.SessionUpdate{Granted: o.Granted, Taken: o.Taken, Heartbeat: o.Heartbeat, Returned: o.Returned})
		if !ok {
			return // the gateway waits in vain
		}
		reply.Body = (&wire.SessionOpened{Next: next}).Append(nil)
	case wire.MethodSessionClose:
		var o wire.SessionClose
		must(o.Decode(c.Body))
		d.Close(dispatch.SessionID{Gateway: 1, ID: o.Session}, o.Returned, o.Taken)
	}
	w.back <- wire.Message{Reply: reply}
}

// turn lets each range hand out, and calls of the gateway run out of time.
func (w *flowWorld) turn() {
	w.peers.Expire()
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := range w.ranges {
		r := w.ranges[i].Range
		emit := func(o dispatch.Batch) {
			c := &wire.Call{
				ID: o.Session.ID, Range: r, Method: wire.MethodSessionEnd,
				Body: (&wire.SessionEnd{Fault: o.End}).Append(nil),
			}
			if o.End == nil {
				if w.rng.Float64() < w.lost {
					return
				}
				c.Method, c.Body = wire.MethodSessionEvents,
					(&wire.SessionEvents{First: o.First, Deliveries: o.Deliveries}).Append(nil)
			}
			w.back <- wire.Message{Call: c}
		}
		d := w.orderers[r]
		d.Expire(w.clock.Mono(), emit)
		for s := d.Reports(); s != nil; s = d.Reports() {
			d.Reported(s, w.settle(s.Batches))
		}
		_, err := d.Pump(w.clock.Mono(), w.e, 1000, w.oracleMS(), func() bool { return true }, emit)
		must(err)
	}
}

func (w *flowWorld) oracleMS() int64 { return 1000 + time.Duration(w.clock.Mono()).Milliseconds() }

// settle applies what became of deliveries, and tells the orderers.
func (w *flowWorld) settle(batches []timeline.SettleBatch) []timeline.Outcome {
	b := w.e.NewBatch(true)
	out, err := timeline.ApplySettle(timeline.NewEnv(b, base.TimestampAt(w.oracleMS()), nil, timeline.Level, false),
		&timeline.Settle{Batches: batches})
	must(err)
	must(b.Commit(false))
	rest := out
	for _, batch := range batches {
		c := command.GroupChange{Partition: batch.Partition, Group: batch.Group, Settled: batch.Acks}
		for i, f := range batch.Failures {
			if rest[len(batch.Acks)+i] == timeline.Retrying {
				c.Retrying = append(c.Retrying, f.Position)
			}
		}
		rest = rest[batch.Len():]
		must(w.orderers[w.ranges[batch.Partition.Partition/flowPartitions].Range].Changed(w.e, &c))
	}
	return out
}

// faces is what the API asks for.
type faces struct {
	grpcapi.Events
	w *flowWorld
}

func (f faces) Subscribe(
	_ context.Context, _, _ string, _ events.NewGroup, who subscription.Identity,
) (subscriber.Subscription, error) {
	return f.w.events.JoinRanges(flowTopic, theGroup, f.w.ranges, flowPartitions, who), nil
}

func (f faces) RangeOf(_ context.Context, p base.PartitionID) (base.RangeID, error) {
	return f.w.ranges[p.Partition/flowPartitions].Range, nil
}

func (f faces) Settle(_ context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error) {
	w := f.w
	<-time.After(w.between(time.Millisecond, 40*time.Millisecond))
	w.mu.Lock()
	defer w.mu.Unlock()
	out := w.settle(batches)
	for _, o := range out {
		if o == timeline.Done {
			w.acked++
		}
	}
	return out, nil
}

// gatewayNode is what the face is told about its node.
type gatewayNode struct{ grpcapi.Node }

func (gatewayNode) ClientAddress(base.NodeID) string { return "" }

// workerServices registers only the services that a worker needs. This world has no routes for
// clients to watch, so a stand-in for the service Cluster reports the feature level.
type workerServices struct{ *grpc.Server }

func (s workerServices) RegisterService(service *grpc.ServiceDesc, implementation any) {
	switch service.ServiceName {
	case "almanac.v1.Events", "almanac.v1.Records":
		s.Server.RegisterService(service, implementation)
	case "almanac.v1.Cluster":
		s.Server.RegisterService(service, clienttest.Cluster{})
	}
}

func newFlow(t *testing.T, seed uint64) *flowWorld {
	w := &flowWorld{
		rng: rand.New(rand.NewPCG(seed, 1)), e: memengine.New(memengine.Options{}), clock: clock.NewSystem(),
		there: make(chan wire.Message, 100_000), back: make(chan wire.Message, 100_000),
		orderers: map[base.RangeID]*dispatch.Dispatcher{}, handled: map[string]int{}, excused: map[string]bool{},
		conn: bufconn.Listen(1 << 20),
	}
	b := w.e.NewBatch(true)
	var parts []base.PartitionID
	for i := range flowRanges {
		from := base.Partition(i * flowPartitions)
		w.ranges = append(w.ranges, base.RangeDescriptor{
			Range: base.RangeID(10 + i), Span: events.PartitionsSpan(flowTopic.ID, from, from+flowPartitions),
			Replicas: []base.ReplicaDescriptor{{Node: flowLeader, Replica: 1}},
		})
		w.orderers[w.ranges[i].Range] = dispatch.New(dispatch.Options{})
		for p := range base.Partition(flowPartitions) {
			parts = append(parts, base.PartitionID{Topic: flowTopic.ID, Partition: from + p})
		}
	}
	must(timeline.ApplyCreateGroup(timeline.NewEnv(b, 0, nil, timeline.Level, false), &timeline.CreateGroup{
		Group: flowGroup, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: parts,
	}))
	must(b.Commit(false))
	logs, err := logstore.Open(memengine.New(memengine.Options{WAL: true}))
	must(err)
	quiet := slog.New(slog.DiscardHandler)
	w.peers = rpc.New(rpc.Options{Node: 1, Clock: w.clock, Transport: w})
	w.gateway, err = store.Open(store.Options{
		Machines: store.Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
			return raft.New(raft.Options{Start: s})
		}},
		Node: 1, Clock: w.clock, Peers: w.peers, Log: logs, Engine: memengine.New(memengine.Options{}),
		Transport: w, Logger: quiet,
		Fatal: func(err error) { t.Error(err) },
	})
	must(err)
	w.gateway.Learn(store.Cluster{Level: command.Level}) // placement would say so
	w.pool = admission.NewPool(1 << 20)
	w.events = events.New(events.Options{
		Router: router.New(router.Options{Store: w.gateway, Peers: w.peers}), Store: w.gateway, Peers: w.peers,
		Deliveries: w.pool,
	})
	return w
}

// publish adds events, all due, to all partitions.
func (w *flowWorld) publish(n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	b := w.e.NewBatch(true)
	var p timeline.Publish
	for i := range n {
		part := base.PartitionID{Topic: flowTopic.ID, Partition: base.Partition(i % int(flowTopic.Partitions))}
		p.Batches = append(p.Batches, timeline.Batch{Partition: part, Events: []timeline.NewEvent{
			{MessageID: fmt.Sprint("e", i), Payload: make([]byte, w.rng.IntN(3000))},
		}})
	}
	_, err := timeline.ApplyPublish(timeline.NewEnv(b, base.TimestampAt(1000), &base.TopicPolicy{}, timeline.Level, false),
		1, &p)
	must(err)
	must(b.Commit(false))
	for _, d := range w.orderers {
		for _, b := range p.Batches {
			d.Raised(b.Partition)
		}
	}
}

// member is an application: it works on each event for a while, acks it, and makes sure of the ack
// now and then. It vanishes when ctx ends. If it hangs, it never gets done with its first event.
func (w *flowWorld) member(ctx context.Context, prefetch int, work time.Duration, hangs bool) {
	c, err := client.Open(context.Background(), client.Options{
		Endpoints: []string{"gateway:1"},
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
				return w.conn.DialContext(ctx)
			}),
		},
	})
	must(err)
	defer func() { _ = c.Close() }()
	s, err := c.Events.Subscribe(context.Background(),
		client.SubscribeOptions{Topic: "t", Group: "g", Prefetch: prefetch})
	must(err)
	for n := 1; ; n++ {
		e, err := s.Next(ctx)
		if err != nil {
			break
		}
		w.mu.Lock()
		w.handled[e.MessageID]++
		again := w.handled[e.MessageID] > 1 || e.Attempt > 1 && !w.vanishes
		if again && !w.excused[e.MessageID] {
			w.wrong = append(w.wrong, fmt.Sprintf("%s was handed out again: attempt %d, handled %d times",
				e.MessageID, e.Attempt, w.handled[e.MessageID]))
		}
		w.mu.Unlock()
		takes := w.between(work/2, work)
		if hangs {
			takes = 2 * flowEnd
			w.mu.Lock()
			w.excused[e.MessageID] = true
			w.mu.Unlock()
		}
		select {
		case <-time.After(takes):
		case <-ctx.Done(): // it dies with the event in hand
			w.mu.Lock()
			w.excused[e.MessageID] = true
			w.mu.Unlock()
		}
		if ctx.Err() != nil {
			break
		}
		must(s.Ack(e))
		if n%5 == 0 {
			flush, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			if err := s.Flush(flush); err != nil {
				w.violated("acks are not answered: %v", err)
			}
			cancel()
		}
	}
	leave, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = s.Close(leave)
}

// flow runs a seed and returns what was wrong.
func flow(t *testing.T, seed uint64) (wrong []string) {
	synctest.Test(t, func(t *testing.T) {
		w := newFlow(t, seed)
		plan := rand.New(rand.NewPCG(seed, 2)) // of its own: the other is asked in any order
		events := 40 + plan.IntN(100)
		w.lost = [...]float64{0, 0, 0.05, 0.2}[plan.IntN(4)]
		w.vanishes = plan.IntN(3) == 0
		members, full := 2+plan.IntN(3), plan.IntN(2) == 0
		hangs := !w.vanishes && seed%4 == 0
		w.vanishes = w.vanishes || hangs
		ctx, stop := context.WithCancel(context.Background())
		var running sync.WaitGroup
		running.Go(func() { w.carry(ctx, w.there, w.order) })
		running.Go(func() {
			w.carry(ctx, w.back, func(m wire.Message) { w.peers.Receive(flowLeader, []wire.Message{m}) })
		})
		running.Go(func() {
			for ctx.Err() == nil {
				<-time.After(10 * time.Millisecond)
				w.turn()
			}
		})
		server := grpc.NewServer(grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}))
		grpcapi.New(grpcapi.Options{Events: faces{w: w}, Node: gatewayNode{}}).Register(workerServices{server})
		running.Go(func() { _ = server.Serve(w.conn) })

		w.publish(events)
		if full { // others use all the memory for half a minute
			n := int(w.pool.Limit()) - 100
			w.pool.Take(n)
			running.Go(func() {
				<-time.After(30 * time.Second)
				w.pool.Put(n)
			})
		}
		for i := range members {
			prefetch, work := 1+plan.IntN(20),
				[...]time.Duration{20 * time.Millisecond, time.Second, 3500 * time.Millisecond}[plan.IntN(3)]
			life, cancel := context.WithCancel(ctx)
			if i == 0 && w.vanishes && !hangs {
				time.AfterFunc(time.Second+time.Duration(plan.IntN(60))*time.Second, cancel)
			}
			running.Go(func() {
				defer cancel()
				w.member(life, prefetch, work, i == 0 && hangs)
			})
		}
		begin := time.Now()
		for done := false; !done && time.Since(begin) < flowEnd; {
			<-time.After(time.Second)
			w.mu.Lock()
			done = w.acked == events
			w.mu.Unlock()
		}
		w.mu.Lock()
		if w.acked != events {
			w.wrong = append(w.wrong, fmt.Sprintf("after %v %d of %d events are acked", flowEnd, w.acked, events))
		}
		if w.opened > members*flowRanges {
			w.wrong = append(w.wrong, fmt.Sprintf("%d sessions were opened by %d members of %d ranges",
				w.opened, members, flowRanges))
		}
		wrong = w.wrong
		w.mu.Unlock()
		stop()
		<-time.After(5 * time.Second) // members leave
		server.Stop()
		running.Wait()
		w.events.Close()
		w.peers.Close()
		w.gateway.Close()
	})
	return wrong
}

// Every event is processed once by some member, despite slow members, lost messages and full
// memory. No session is opened twice.
func TestFlow(t *testing.T) {
	from, n := uint64(1), uint64(cmp.Or(*flowSeeds, tier.Size(t, 6, 20)))
	if *flowSeed != 0 {
		from, n = *flowSeed, 1
	}
	for seed := from; seed < from+n; seed++ {
		if wrong := flow(t, seed); len(wrong) > 0 {
			t.Errorf("%s\nreplay: %s -flowseed %d", wrong[0], tier.ReplayCommand(t), seed)
		}
	}
}

// Each injected bug is detected within a few seeds, by the check that is meant for it.
func TestFlowMutationsAreDetected(t *testing.T) {
	if !mutation.Built {
		t.Skip(mutation.NotBuilt)
	}
	defer mutation.Set()
	for _, p := range []struct {
		name, caught string
		bug          mutation.Bug
	}{
		{"claims ignored", "handed out again", mutation.ClaimsIgnored},
		{"a session ends for one event", "sessions were opened", mutation.SessionOfOneEvent},
		{"a lane without memory spins", "sessions were opened", mutation.SessionReopenSpins},
		{"loss unseen", "events are acked", mutation.LostDeliveriesUndetected},
		{"a hung member keeps what waits for it", "events are acked", mutation.HungMemberKeepsEvents},
	} {
		t.Run(p.name, func(t *testing.T) {
			for seed := uint64(1); seed <= 20; seed++ {
				mutation.Set(p.bug)
				wrong := flow(t, seed)
				mutation.Set()
				if strings.Contains(strings.Join(wrong, "\n"), p.caught) {
					t.Logf("found by seed %d: %s", seed, wrong[0])
					return
				}
			}
			t.Errorf("not found in 20 seeds")
		})
	}
}
