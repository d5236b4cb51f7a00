package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// TestMain configures an HTTP proxy that never responds. It must do so here, because a process
// reads the proxy environment variables only once.
func TestMain(m *testing.M) {
	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}

	_ = os.Setenv("HTTPS_PROXY", "http://"+proxy.Addr().String())
	leaktest.Main(m)
}

// Nodes reach each other regardless of proxy environment variables, and without a DNS server if the
// machine can resolve the name locally.
func TestPeersAreReachedDirectly(t *testing.T) {
	was := net.DefaultResolver
	defer func() { net.DefaultResolver = was }()
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		silent, _ := net.Pipe()
		return silent, nil
	}}
	p := places(t, 1)[0]
	p.start(t)
	_, port, _ := net.SplitHostPort(p.listen)
	// proxies are never used for loopback addresses, but for the second
	for _, host := range []string{"localhost", "0.0.0.0"} {
		if _, err := describe(t.Context(), transport.Dial, net.JoinHostPort(host, port)); err != nil {
			t.Error(err)
		}
	}
}

// place is a machine on which a process runs, again and again with the same data.
type place struct {
	listen    string // address to listen on
	advertise string
	joins     []string
	path      string
	disk      engine.Engine
}

// process is a node that can do nothing but form a cluster.
type process struct {
	*Bootstrapper
	dir  *datadir.Dir
	log  *logstore.Store
	stop func()

	level uint32 // the feature level of its cluster, once it serves
}

// places returns places whose processes name each other; the first decides.
func places(t *testing.T, n int) []*place {
	t.Helper()
	var list []*place
	ports, err := localcluster.FreePorts(n)
	if err != nil {
		t.Fatal(err)
	}
	var peers []string
	for _, p := range ports {
		peers = append(peers, fmt.Sprintf("127.0.0.1:%d", p))
	}
	slices.Sort(peers)
	for _, addr := range peers {
		list = append(list, &place{
			listen: addr, advertise: addr, joins: peers, path: t.TempDir(),
			disk: memengine.New(memengine.Options{WAL: true}),
		})
	}
	return list
}

// start runs a process, which joins in the background if it has no identity.
func (p *place) start(t *testing.T) *process {
	t.Helper()
	dir, err := datadir.Open(p.path)
	if err != nil {
		t.Fatal(err)
	}
	log, err := logstore.Open(p.disk)
	if err != nil {
		t.Fatal(err)
	}
	self := NewSelf(base.NodeDescriptor{Address: "127.0.0.1:1", Peer: p.advertise}, slog.New(slog.DiscardHandler))
	if err := self.Load(log, dir); err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", p.listen)
	if err != nil {
		t.Fatal(err)
	}
	x := &process{Bootstrapper: newBootstrapper(t, self, p.joins...), dir: dir, log: log}
	s := grpc.NewServer()
	x.Register(s)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{}, 2)
	go func() { _ = s.Serve(l); ended <- struct{}{} }()
	go func() { x.Wait(ctx); ended <- struct{}{} }()
	var stopped atomic.Bool
	x.stop = func() {
		if stopped.Swap(true) {
			return
		}
		cancel()
		s.Stop()
		<-ended
		<-ended
		_ = dir.Close()
	}
	t.Cleanup(x.stop)
	return x
}

// serve makes a process a member that gives every node the id 7.
func (x *process) serve() {
	id := x.self.Identity()
	x.SetMember(&Member{
		Directory: NewDirectory(id.Bootstrap.Nodes),
		Register: func(_ context.Context, n *base.NodeDescriptor) (base.NodeID, []base.NodeDescriptor, error) {
			known := *n
			known.Node = 7
			return 7, []base.NodeDescriptor{known}, nil
		},
		Level: func() uint32 { return x.level },
	})
}

// members waits until every process belongs to the cluster.
func members(t *testing.T, cluster base.ClusterID, list ...*process) {
	t.Helper()
	for _, x := range list {
		select {
		case <-x.self.Joined():
		case <-poll.Context(t, 20*time.Second).Done():
			t.Fatalf("node %s has no identity", x.address())
		}
		if got := x.self.Identity().Bootstrap.Cluster; got != cluster {
			t.Fatalf("node %s belongs to cluster %s, not %s", x.address(), got, cluster)
		}
	}
}

func wantFault(t *testing.T, err error, kind fault.Kind) *fault.Error {
	t.Helper()
	var f *fault.Error
	if !errors.As(err, &f) || f.Kind != kind {
		t.Fatalf("error %v, want one of kind %s", err, kind)
	}
	if f.Remedy == "" {
		t.Errorf("%v comes without a remedy", err)
	}
	return f
}

func TestInitKeepsDecisionAfterCrashBeforeOffers(t *testing.T) {
	three := places(t, 3)
	// The decider persists the cluster and dies before it tells anyone.
	before := []*process{three[0].start(t), three[1].start(t), three[2].start(t)}
	b, err := newBootstrap([]base.NodeDescriptor{
		before[0].self.Descriptor(), before[1].self.Descriptor(), before[2].self.Descriptor(),
	})
	if err != nil {
		t.Fatal(err)
	}
	id := newIdentity(1, before[0].self.advertised.Instance, b, nil)
	if err := id.save(before[0].log, before[0].dir); err != nil {
		t.Fatal(err)
	}
	for _, x := range before {
		x.stop()
	}

	first, second, third := three[0].start(t), three[1].start(t), three[2].start(t)
	if _, _, err := third.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, b.Cluster, first, second, third)
}

func TestInitNamesUnresponsiveCoordinator(t *testing.T) {
	three := places(t, 3)
	_, _, err := three[1].start(t).Init(poll.Context(t, 20*time.Second), 0)
	if f := wantFault(t, err, fault.Unavailable); !strings.Contains(f.Text, three[0].listen) {
		t.Errorf("%q does not name %s", f.Text, three[0].listen)
	}
}

func TestMemberOfAnotherClusterRejectsOffers(t *testing.T) {
	two := places(t, 2)
	two[0].joins = nil
	member := two[0].start(t)
	if err := member.self.FormAlone(); err != nil {
		t.Fatal(err)
	}
	b, err := newBootstrap([]base.NodeDescriptor{{Peer: "127.0.0.1:1"}, member.self.Descriptor()})
	if err != nil {
		t.Fatal(err)
	}
	_, err = call[struct{}](poll.Context(t, 5*time.Second), transport.Dial, member.address(), "Offer",
		membership{Node: 2, Bootstrap: b})
	f := wantFault(t, err, fault.WrongCluster)
	cluster := member.self.Identity().Bootstrap.Cluster
	if cluster == b.Cluster || !strings.Contains(f.Text, cluster.String()) {
		t.Errorf("%q does not name cluster %s", f.Text, cluster)
	}

	// A node that names the member and itself registers there instead of forming another.
	member.serve()
	late := two[1].start(t)
	members(t, cluster, member, late)
	if id := late.self.Identity(); id.Node != 7 || id.Founded || len(id.Known) != 1 {
		t.Errorf("the late node is %+v", id)
	}
}

func TestInconsistentOffersAreRejected(t *testing.T) {
	two := places(t, 2)
	x := two[0].start(t)
	sound, err := newBootstrap([]base.NodeDescriptor{x.self.Descriptor(), {Peer: two[1].listen}})
	if err != nil {
		t.Fatal(err)
	}
	unnumbered := sound
	unnumbered.Nodes = []base.NodeDescriptor{{Node: 2, Peer: two[0].listen}, {Node: 1, Peer: two[1].listen}}
	for name, offer := range map[string]membership{
		"nothing":         {},
		"no cluster":      {Node: 1, Bootstrap: catalogue.Bootstrap{Nodes: sound.Nodes}},
		"no nodes":        {Node: 1, Bootstrap: catalogue.Bootstrap{Cluster: sound.Cluster}},
		"no place":        {Node: 0, Bootstrap: sound},
		"place too high":  {Node: 3, Bootstrap: sound},
		"huge place":      {Node: 1 << 63, Bootstrap: sound},
		"another's place": {Node: 2, Bootstrap: sound},
		"odd numbers":     {Node: 1, Bootstrap: unnumbered},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := call[struct{}](poll.Context(t, 5*time.Second), transport.Dial, x.address(), "Offer", offer)
			wantFault(t, err, fault.Invalid)
			if x.self.Identity() != nil {
				t.Fatal("the offer was accepted")
			}
		})
	}
	if _, err := call[struct{}](poll.Context(t, 5*time.Second), transport.Dial, x.address(), "Offer",
		membership{Node: 1, Bootstrap: sound}); err != nil {
		t.Fatal(err)
	}
}

// A node that is listed under two addresses would count twice toward a majority.
func TestNodesUnderOtherAddressesAreRejected(t *testing.T) {
	t.Run("decider", func(t *testing.T) {
		p := places(t, 1)[0]
		_, port, _ := strings.Cut(p.listen, ":")
		p.joins = append(p.joins, "localhost:"+port)
		_, _, err := p.start(t).Init(poll.Context(t, 20*time.Second), 0)
		wantFault(t, err, fault.Invalid)
	})
	t.Run("another", func(t *testing.T) {
		p := places(t, 1)[0]
		_, port, _ := strings.Cut(p.listen, ":")
		// This name sorts first, so the node would ask itself for ever.
		p.joins, p.advertise = []string{p.listen}, "localhost:"+port
		_, _, err := p.start(t).Init(poll.Context(t, 20*time.Second), 0)
		wantFault(t, err, fault.Invalid)
	})
}

func TestRegisteringNeedsAddresses(t *testing.T) {
	p := places(t, 1)[0]
	p.joins = nil
	x := p.start(t)
	if err := x.self.FormAlone(); err != nil {
		t.Fatal(err)
	}
	x.SetMember(&Member{Directory: NewDirectory(),
		Register: func(context.Context, *base.NodeDescriptor) (base.NodeID, []base.NodeDescriptor, error) {
			t.Error("placement was asked")
			return 7, nil, nil
		}, Level: func() uint32 { return 0 }})
	for _, d := range []base.NodeDescriptor{{}, {Peer: "127.0.0.1:1"}, {Address: "127.0.0.1:1"}} {
		_, err := call[membership](poll.Context(t, 10*time.Second), transport.Dial, x.address(), "Register", d)
		wantFault(t, err, fault.Invalid)
	}
}

// A node that does not support the cluster's feature level cannot join, and its process exits.
func TestOldVersionsCannotJoin(t *testing.T) {
	list := places(t, 2)
	list[0].joins = nil
	member := list[0].start(t)
	if err := member.self.FormAlone(); err != nil {
		t.Fatal(err)
	}
	member.level = command.Level + 1
	member.serve()
	_, err := call[membership](poll.Context(t, 10*time.Second), transport.Dial, member.address(), "Register",
		base.NodeDescriptor{Address: "127.0.0.1:1", Peer: "127.0.0.1:2"})
	wantFault(t, err, fault.Unimplemented)
	self := NewSelf(base.NodeDescriptor{Address: "127.0.0.1:1", Peer: "127.0.0.1:2"}, slog.New(slog.DiscardHandler))
	err = newBootstrapper(t, self, member.address()).Wait(poll.Context(t, 10*time.Second))
	wantFault(t, err, fault.Unimplemented)
	if self.Identity() != nil {
		t.Error("the node has a place")
	}
}

func newBootstrapper(t *testing.T, self *Self, join ...string) *Bootstrapper {
	f, err := New(self, Options{Join: join, Dial: transport.Dial, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	return f
}
