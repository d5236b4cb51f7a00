package transporttest

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/leaktest"
)

// Peers implements Net with nodes that listen on real loopback ports. For a node created by Start,
// each send queue holds at most Bound messages.
type Peers struct {
	t       testing.TB
	carrier transport.Carrier
	flow    func()
	flows   chan struct{} // closed by Flow

	mu        sync.Mutex
	addresses map[string]string // where nodes listen, by name; a node keeps its name when it restarts
}

// NewPeers returns a Net whose nodes send their messages over the given protocol, such as TCP.
func NewPeers(t testing.TB, c transport.Carrier) *Peers {
	p := &Peers{t: t, carrier: c, flows: make(chan struct{}), addresses: make(map[string]string)}
	p.flow = sync.OnceFunc(func() { close(p.flows) })
	return p
}

// Flow implements Net.
func (p *Peers) Flow() { p.flow() }

// Start implements Net.
func (p *Peers) Start(id base.NodeID, h transport.Handler) transport.Transport {
	return p.start(id, func(o *transport.Options) {
		o.Handler = h
		for class := range o.Queues {
			o.Queues[class].Count = Bound
		}
		o.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			<-p.flows
			return p.dial(p.t.Context(), addr) // do not use ctx: it may have expired during the wait above
		}
	})
}

func name(n base.NodeID) string { return "node-" + string(rune('0'+n)) + ":7401" }

// errRefused is the result of dialing an address on which nothing listens.
var errRefused = fault.New(fault.Unavailable, "connection refused")

func (p *Peers) dial(ctx context.Context, addr string) (net.Conn, error) {
	p.mu.Lock()
	at := p.addresses[addr]
	p.mu.Unlock()
	if at == "" {
		return nil, errRefused
	}
	var d net.Dialer
	return d.DialContext(ctx, "tcp", at)
}

// peer is a running node. Whenever its transport calls a listener, the call is recorded on one of
// the channels below.
type peer struct {
	*transport.Links
	inbox          inbox
	connected      chan transport.Class
	disconnected   chan error
	dropped        chan int // receives the number of messages each time that some are dropped
	unsent         chan wire.Message
	unreachable    chan bool  // receives a value for each failed dial: true if the error was ECONNREFUSED
	rejectedByPeer chan error // receives the error whenever another node rejects this one
	rejectedPeer   chan error // receives the error whenever this node rejects another node
	broke          chan error // receives the error whenever this node ends an incoming stream
	stop           func()
}

// start runs a node until the test ends or stop is called.
func (p *Peers) start(id base.NodeID, change func(*transport.Options)) *peer {
	p.t.Helper()
	n := &peer{
		inbox: make(inbox, 1<<16), connected: make(chan transport.Class, 1<<10), disconnected: make(chan error, 1<<10),
		dropped: make(chan int, 1<<16), unsent: make(chan wire.Message, 1<<16), unreachable: make(chan bool, 1<<16),
		rejectedByPeer: make(chan error, 1<<10), rejectedPeer: make(chan error, 1<<10), broke: make(chan error, 1<<10),
	}
	o := transport.Options{
		Self:     base.NodeDescriptor{Node: id},
		Cluster:  base.ClusterID{1},
		Handler:  n.inbox,
		Carrier:  p.carrier,
		Dial:     p.dial,
		Resolve:  func(n base.NodeID) (string, bool) { return name(n), n < 10 },
		Rand:     func() float64 { return 0 },
		Listener: n.listener(),
		Observe: observe.Join(observe.Listener{
			PeerRejected: func(c observe.PeerConnection) { n.rejectedPeer <- c.Err },
			PeerBroken:   func(c observe.PeerConnection) { n.broke <- c.Err },
		}),
	}
	if change != nil {
		change(&o)
	}
	links, err := transport.NewLinks(o)
	if err != nil {
		p.t.Fatal(err)
	}
	n.Links = links
	n.stop = p.listen(name(id), links)
	p.t.Cleanup(func() {
		p.Flow() // unblock any dial that is still waiting for Flow to be called
		n.stop()
	})
	return n
}

func (n *peer) listener() transport.Listener {
	return transport.Listener{
		Connected:    func(_ base.NodeID, c transport.Class) { n.connected <- c },
		Disconnected: func(_ base.NodeID, _ transport.Class, err error) { n.disconnected <- err },
		Refused:      func(_ base.NodeID, cause error) { n.rejectedByPeer <- cause },
		Dropped:      func(_ base.NodeID, _ transport.Class, k int) { n.dropped <- k },
		Unreachable:  func(_ base.NodeID, _ transport.Class, refused bool) { n.unreachable <- refused },
		Unsent: func(_ base.NodeID, msgs []wire.Message) {
			for _, m := range msgs {
				n.unsent <- m
			}
		},
	}
}

// listen serves a peer port, as a node does, until stop is called.
func (p *Peers) listen(name string, links *transport.Links) (stop func()) {
	const any = "127.0.0.1:0"
	all, err := ports.Open(ports.Options{Listen: any, Peer: any, HTTP: any, Observe: observe.Join()})
	if err != nil {
		p.t.Fatal(err)
	}
	server := grpc.NewServer(grpc.MaxRecvMsgSize(1 << 20))
	links.Register(server)
	listener := all.Peer.PeerListener(links.Serve)
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) }) // ends when the server stops
	p.mu.Lock()
	p.addresses[name] = all.Peer.Address
	p.mu.Unlock()
	return sync.OnceFunc(func() {
		links.Close()
		server.Stop()
		serving.Wait()
		if err := all.Close(); err != nil {
			p.t.Error(err)
		}
	})
}

// checkLeaks fails a test that leaves goroutines behind.
func checkLeaks(t *testing.T) {
	t.Helper()
	t.Cleanup(func() { leaktest.None(t) })
}

// logBuffer collects a node's log output.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// Write implements io.Writer.
func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

// String returns all lines.
func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}
