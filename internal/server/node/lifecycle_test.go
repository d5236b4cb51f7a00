package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestNodeKeepsItsDataOverRestarts(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for i := range 3 {
		n := start(t, testOptions(dir))
		c := connect(t, n)
		if i > 0 {
			wantValue(t, c, "a", fmt.Sprint(i-1))
		}
		put(t, c, "a", fmt.Sprint(i))
		stop(n)
	}
}

func TestStartRejectsUnusableConfiguration(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, test := range []struct {
		name string
		set  func(*Options)
		kind fault.Kind
		says string // in text or remedy
	}{
		{"no directory", func(o *Options) { o.DataDir = "" }, fault.Invalid, "--data-dir"},
		{"file as directory", func(o *Options) { o.DataDir = file }, fault.Invalid, file},
		{"below a file", func(o *Options) { o.DataDir = file + "/x" }, fault.Invalid, file},
		{"foreign directory", func(o *Options) { o.DataDir = filepath.Dir(file) }, fault.Invalid, "file"},
		{"directory in use", func(o *Options) { o.DataDir = n.opts.DataDir }, fault.Unavailable, n.opts.DataDir},
		{"client port in use", func(o *Options) { o.Listen = n.Address() }, fault.Unavailable, "--listen"},
		{"peer port in use", func(o *Options) { o.Peer = n.PeerAddress() }, fault.Unavailable, "--peer"},
		{"HTTP port in use", func(o *Options) { o.HTTP = n.HTTPAddress() }, fault.Unavailable, "--http"},
		{"address of another machine", func(o *Options) { o.Listen, o.Insecure = "192.0.2.1:7400", true },
			fault.Unavailable, "--listen"},
		{"no port", func(o *Options) { o.Peer = "127.0.0.1" }, fault.Invalid, "HOST:PORT"},
		{"port too high", func(o *Options) { o.HTTP = "127.0.0.1:70000" }, fault.Invalid, "--http"},
		{"not loopback", func(o *Options) {
			o.Listen, o.Join = "0.0.0.0:0", []string{"127.0.0.1:1"}
		}, fault.Invalid, "--insecure"},
		{"all addresses", func(o *Options) { o.Peer, o.Join = ":0", []string{"127.0.0.1:1"} }, fault.Invalid,
			"--insecure"},
		{"no certificates", func(o *Options) { o.Certs = o.DataDir }, fault.Invalid, "almanac cert"},
		{"unreachable for others", func(o *Options) {
			o.Peer, o.Insecure, o.Join = "0.0.0.0:0", true, []string{"127.0.0.1:1"}
		}, fault.Invalid, "--advertise-peer"},
		{"nonsense to join", func(o *Options) { o.Join = []string{"x y"} }, fault.Invalid, "--join"},
		{"nonsense to advertise", func(o *Options) { o.Advertise = "here" }, fault.Invalid, "--advertise"},
		{"no host to advertise", func(o *Options) { o.AdvertisePeer = ":7401" }, fault.Invalid, "--advertise-peer"},
		{"little memory", func(o *Options) { o.Memory = 1 << 20 }, fault.Invalid, "--memory"},
		{"absurd memory", func(o *Options) { o.Memory = 1 << 62 }, fault.Invalid, "--memory"},
		{"hasty", func(o *Options) { o.DownAfter = time.Second }, fault.Invalid, "--down-after"},
		{"negative offset", func(o *Options) { o.MaxClockOffset = -time.Second }, fault.Invalid, "--max-clock-offset"},
	} {
		t.Run(test.name, func(t *testing.T) {
			o := testOptions(t.TempDir())
			test.set(&o)
			n, err := Start(o)
			if err == nil {
				stop(n)
			}
			f := wantFault(t, err, test.kind)
			if !strings.Contains(f.Error()+f.Remedy, test.says) {
				t.Errorf("%q, %q does not say %q", f.Error(), f.Remedy, test.says)
			}
		})
	}
}

// With a coarse timer resolution, an event that is due between two ticks is delivered at the next
// one.
func TestEventsWaitForCoarseTimers(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.TimerResolution = time.Second
	c, ctx := connect(t, start(t, o)), poll.Context(t, time.Minute)
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	s, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close(ctx) }()
	for {
		due := time.Now().Truncate(time.Second).Add(2100 * time.Millisecond)
		if _, err := c.Events.Publish(ctx, "t", client.NewEvent{Due: due}); err != nil {
			t.Fatal(err)
		}
		early := time.Now().Before(due)
		e, err := s.Next(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Ack(e); err != nil {
			t.Fatal(err)
		}
		if late := e.ReceivedAt.Sub(due); early && late < 500*time.Millisecond {
			t.Fatalf("the event came %v after its due time, and not with the next second", late)
		}
		if early { // otherwise it was due when it was published, and no timer had to ring
			return
		}
	}
}

func TestAdvertisedAddressesAreReported(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.Listen, o.Peer = freeAddresses(t, 1)[0], freeAddresses(t, 1)[0]
	_, client, _ := strings.Cut(o.Listen, ":")
	_, peer, _ := strings.Cut(o.Peer, ":")
	o.Advertise, o.AdvertisePeer = "localhost:"+client, "localhost:"+peer
	n := start(t, o)
	if n.Address() != o.Advertise {
		t.Errorf("the node's address is %s", n.Address())
	}
	c := connect(t, n)
	poll.Until(t, 20*time.Second, "the node is listed under what it advertises", func(ctx context.Context) error {
		list, err := c.Cluster.Nodes(ctx)
		if err == nil && (len(list) != 1 || list[0].Address != o.Advertise || list[0].PeerAddress != o.AdvertisePeer) {
			err = fmt.Errorf("nodes %v", list)
		}
		return err
	})
}

func TestNodeIsFoundAgainAfterItsPortsChanged(t *testing.T) {
	t.Parallel()
	options := joined(t, 3)
	nodes := startAll(t, options)
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	put(t, connect(t, nodes...), "a", "1")
	stop(nodes[2])
	options[2].Peer = freeAddresses(t, 1)[0]
	nodes[2] = start(t, options[2])
	moved := nodes[2].self.Identity().Node
	for _, n := range nodes[:2] {
		poll.Until(t, 20*time.Second, "the others learn the new address", func(context.Context) error {
			if r := memberOf(n); r != nil {
				if addr, _ := r.directory.Peer(moved); addr == options[2].Peer {
					return nil
				}
			}
			return errors.New("still the old one")
		})
	}
	// With another node down the moved one is needed for a majority.
	stop(nodes[0])
	c := connect(t, nodes[1], nodes[2])
	put(t, c, "a", "2")
	wantValue(t, c, "a", "2")
}

// A subscription never ends by itself; Stop must not wait for it beyond its context.
func TestStopCancelsOpenSubscriptions(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	stream, err := almanacv1.NewKVClient(conn).Stream(t.Context())
	if err == nil {
		err = stream.Send(&almanacv1.StreamRequest{Calls: []*almanacv1.StreamCall{{Id: 1}}})
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
	defer cancel()
	began := time.Now()
	markStopped(n)
	n.Stop(ctx)
	if took := time.Since(began); took > 30*time.Second {
		t.Errorf("stopping took %v", took)
	}
	if _, err = stream.Recv(); err == nil { // the answer, or the cluster's time, which the server also tells
		_, err = stream.Recv()
	}
	if err == nil {
		t.Error("the stream outlives the node")
	}
}

func TestStopOfAWaitingNode(t *testing.T) {
	t.Parallel()
	n := start(t, joined(t, 2)[0])
	stop(n)
	if again, err := Start(n.opts); err != nil {
		t.Fatal(err)
	} else {
		stop(again)
	}
}

// A node that has lost its quorum reports that in both the HTTP and the gRPC health check.
func TestHealthChecksAgree(t *testing.T) {
	t.Parallel()
	nodes := startAll(t, joined(t, 3))
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	health := healthpb.NewHealthClient(rawConnection(t, nodes[0].Address()))
	is := func(want healthpb.HealthCheckResponse_ServingStatus) {
		t.Helper()
		poll.Until(t, 20*time.Second, want.String(), func(ctx context.Context) error {
			got, err := health.Check(ctx, &healthpb.HealthCheckRequest{})
			if err == nil && got.Status != want {
				err = errors.New(got.Status.String())
			}
			return err
		})
	}
	is(healthpb.HealthCheckResponse_SERVING)
	stop(nodes[1])
	stop(nodes[2])
	is(healthpb.HealthCheckResponse_NOT_SERVING)
}

// While its calls in flight finish, a stopping node rejects new connections. A connection that was
// left waiting would keep its client from trying another node.
func TestAStoppingNodeRefusesConnections(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	watch, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
	if err == nil {
		_, err = watch.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	gently, ended := poll.Context(t, time.Minute), make(chan struct{})
	markStopped(n)
	go func() {
		n.Stop(gently)
		close(ended)
	}()
	poll.Until(t, 20*time.Second, "a new connection is refused", func(ctx context.Context) error {
		var d net.Dialer
		c, err := d.DialContext(ctx, "tcp", n.Address())
		switch {
		case err == nil:
			return errors.Join(errors.New("it was accepted"), c.Close())
		case errors.Is(err, syscall.ECONNREFUSED):
			return nil
		}
		return err
	})
	select {
	case <-ended:
		t.Fatal("the node did not wait for the call under way")
	default:
	}
	cancel()
	<-ended
}
