package transporttest

import (
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// RunCarrier tests transport.Links over one network protocol, such as TCP or gRPC. It runs the same
// tests as Run, plus the tests that need real connections.
func RunCarrier(t *testing.T, c transport.Carrier) {
	Run(t, func(t *testing.T) Net { return NewPeers(t, c) })
	for name, test := range map[string]func(t *testing.T, p *Peers){
		"AnotherCluster":           testAnotherCluster,
		"WrongNode":                testWrongNode,
		"RejectedPeerLearnsReason": testRejectedPeerLearnsReason,
		"AnotherProcess":           testAnotherProcess,
		"Unsent":                   testUnsent,
		"Restart":                  testRestart,
		"InboundStreamEndsBackoff": testInboundStreamEndsBackoff,
		"NewerStreamTakesOver":     testNewerStreamTakesOver,
		"ForgottenNode":            testForgottenNode,
		"Corruption":               testCorruption,
		"Garbage":                  testGarbage,
		"Unreachable":              testUnreachable,
		"KickReopensQueue":         testKickReopensQueue,
		"Stall":                    testStall,
		"HandshakeTimeout":         testHandshakeTimeout,
	} {
		t.Run(name, func(t *testing.T) {
			checkLeaks(t)
			test(t, NewPeers(t, c))
		})
	}
}

const calls = transport.ClassCalls

// No message passes between nodes of different clusters, and both nodes report the failure.
func testAnotherCluster(t *testing.T, p *Peers) {
	a := p.start(1, nil)
	b := p.start(2, func(o *transport.Options) { o.Cluster = base.ClusterID{2} })
	a.Send(2, calls, call(1, ""))
	await(t, a.unreachable)
	if cause := await(t, b.rejectedPeer); fault.KindOf(cause) != fault.WrongCluster {
		t.Errorf("the node of the other cluster reported %v", cause)
	}
	a.stop()
	b.stop()
	if len(b.inbox) != 0 {
		t.Error("a message crossed clusters")
	}
}

func testWrongNode(t *testing.T, p *Peers) {
	a := p.start(1, func(o *transport.Options) {
		o.Resolve = func(base.NodeID) (string, bool) { return name(2), true }
	})
	b := p.start(2, nil)
	a.Send(3, calls, call(1, ""))
	await(t, a.unreachable)
	a.stop()
	b.stop()
	if len(b.inbox) != 0 {
		t.Error("node 2 received a message for node 3")
	}
}

// When the callback Meet rejects a peer, the transport delivers none of the peer's messages and
// tells the peer why.
func testRejectedPeerLearnsReason(t *testing.T, p *Peers) {
	a := p.start(1, func(o *transport.Options) {
		o.Meet = func(peer base.NodeDescriptor) error {
			return fault.New(fault.Unavailable, "node %d is not welcome", peer.Node)
		}
	})
	b := p.start(2, nil)
	b.Send(1, calls, call(1, ""))
	err := await(t, b.rejectedByPeer)
	if fault.KindOf(err) != fault.Unavailable || !strings.Contains(err.Error(), "node 2 is not welcome") {
		t.Errorf("the rejected node received the error %v", err)
	}
	a.stop()
	b.stop()
	if len(a.inbox) != 0 {
		t.Error("a message from a rejected peer was delivered")
	}
}

// The transport reports that a process is sending messages under the node ID of another one.
func testAnotherProcess(t *testing.T, p *Peers) {
	a := p.start(1, nil)
	first := p.start(2, func(o *transport.Options) { o.Self.Incarnation.Process = 1 })
	isActiveBeside := func(process uint64) bool {
		first.Send(1, calls, call(1, ""))
		await(t, a.inbox)
		return a.OtherProcessActive(&base.NodeDescriptor{Node: 2, Incarnation: base.Incarnation{Process: process}})
	}
	if isActiveBeside(1) {
		t.Error("the first process was mistaken for a second one")
	}
	poll.True(t, "the first process to count as active", func() bool { return isActiveBeside(2) })
}

// The transport reports a message as dropped in two cases. Either Send rejected the message, or
// Send queued it and the transport could not send it later.
func testUnsent(t *testing.T, p *Peers) {
	dialing := make(chan struct{}, 10)
	a := p.start(1, func(o *transport.Options) {
		o.Queues[calls] = transport.Bounds{Count: 3}
		o.Queues[transport.ClassBulk] = transport.Bounds{Bytes: 300}
		o.Dial = func(context.Context, string) (net.Conn, error) {
			dialing <- struct{}{}
			<-p.flows
			return nil, errRefused
		}
	})
	body := strings.Repeat("x", 200)
	for _, accepted := range []bool{
		a.Send(2, calls, call(0, ""), call(1, ""), call(2, "")), !a.Send(2, calls, call(3, "")),
		a.Send(2, transport.ClassBulk, call(1, body), call(2, body)), !a.Send(2, transport.ClassBulk, call(3, "")),
	} {
		if !accepted {
			t.Fatal("a queue does not enforce its bounds")
		}
	}
	await(t, dialing)
	await(t, dialing)
	p.Flow()
	a.stop()
	total := 0
	for len(a.dropped) > 0 {
		total += <-a.dropped
	}
	if total != 3+1+2+1 || len(a.unsent) != 3+2 {
		t.Errorf("%d messages were dropped, %d of them after they had been accepted", total, len(a.unsent))
	}
}

// A link reconnects when its peer has restarted.
func testRestart(t *testing.T, p *Peers) {
	a, b := p.start(1, nil), p.start(2, nil)
	a.Send(2, calls, call(1, ""))
	await(t, b.inbox)
	await(t, a.connected)
	b.stop()
	await(t, a.disconnected)
	b = p.start(2, nil)
	await(t, a.connected)
	if !a.Send(2, calls, call(2, "")) {
		t.Fatal("not sent after the reconnect")
	}
	if got := await(t, b.inbox); got.msg.Call.ID != 2 {
		t.Fatalf("got call %d", got.msg.Call.ID)
	}
}

// A link ends its backoff and redials when its peer connects to this node.
func testInboundStreamEndsBackoff(t *testing.T, p *Peers) {
	// Replace the random jitter with a large factor, so that the backoff lasts about a minute.
	a := p.start(1, func(o *transport.Options) { o.Rand = func() float64 { return 1000 } })
	a.Send(2, calls, call(1, ""))
	await(t, a.unreachable) // node 2 has not started yet
	b := p.start(2, nil)
	b.Send(1, transport.ClassReplication, call(1, ""))
	await(t, a.inbox)
	await(t, a.connected)
}

// If a peer opens a second stream, the first message on it ends all deliveries from the old stream.
func testNewerStreamTakesOver(t *testing.T, p *Peers) {
	b := p.start(2, nil)
	first := p.start(1, nil)
	first.Send(2, calls, call(1, ""))
	await(t, b.inbox)
	second := p.start(1, nil) // the same node, on a second connection
	second.Send(2, calls, call(2, ""))
	if got := await(t, b.inbox); got.msg.Call.ID != 2 {
		t.Fatalf("got call %d", got.msg.Call.ID)
	}
	await(t, first.disconnected)
}

func testForgottenNode(t *testing.T, p *Peers) {
	var gone atomic.Bool
	a := p.start(1, func(o *transport.Options) {
		o.Resolve = func(n base.NodeID) (string, bool) { return name(n), !gone.Load() }
	})
	b := p.start(2, nil)
	a.Send(2, calls, call(1, ""))
	await(t, b.inbox)
	gone.Store(true)
	b.stop()
	await(t, a.disconnected)
	for a.Send(2, calls, call(2, "")) { // repeat until the link has shut down and Send fails
		a.Kick(2)
	}
	if a.Send(3, calls, call(2, "")) {
		t.Error("sent to an unknown node")
	}
}

// corruptingConn is a connection that corrupts outgoing data by replacing one word in it.
type corruptingConn struct{ net.Conn }

// Write implements net.Conn.
func (f corruptingConn) Write(b []byte) (int, error) {
	return f.Conn.Write(bytes.ReplaceAll(b, []byte("honest"), []byte("forged")))
}

// A node detects that a message was corrupted in transit. It delivers nothing from that frame, and
// ends the stream.
func testCorruption(t *testing.T, p *Peers) {
	a := p.start(1, func(o *transport.Options) {
		o.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := p.dial(ctx, addr)
			return corruptingConn{c}, err
		}
	})
	b := p.start(2, nil)
	a.Send(2, calls, call(1, "an honest message"))
	if err := await(t, b.broke); !strings.Contains(err.Error(), "checksum") {
		t.Errorf("the stream broke because of %v", err)
	}
	await(t, a.disconnected)
	if len(b.inbox) != 0 {
		t.Error("a corrupt message was delivered")
	}
}

// garbageConn is a connection that sends garbage instead of the real data while the flag `on` is
// true.
type garbageConn struct {
	net.Conn
	on *atomic.Bool
}

// Write implements net.Conn.
func (c garbageConn) Write(b []byte) (int, error) {
	if c.on.Load() {
		b = bytes.Repeat([]byte{0xff}, len(b))
	}
	return c.Conn.Write(b)
}

// If a peer starts sending garbage, the receiving node closes the stream and delivers none of the
// garbage. The peer then reconnects.
func testGarbage(t *testing.T, p *Peers) {
	var garbage atomic.Bool
	a := p.start(1, func(o *transport.Options) {
		o.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := p.dial(ctx, addr)
			return garbageConn{c, &garbage}, err
		}
	})
	b := p.start(2, nil)
	const text = "something that makes sense"
	a.Send(2, calls, call(1, text))
	await(t, b.inbox)
	garbage.Store(true)
	for ended := false; !ended; { // keep sending: a short piece of garbage can look like an incomplete frame
		a.Send(2, calls, call(2, text))
		select {
		case <-a.disconnected:
			ended = true
		case <-time.After(time.Millisecond):
		}
	}
	garbage.Store(false)
	for again := false; !again; {
		a.Send(2, calls, call(3, text))
		select {
		case got := <-b.inbox: // may be an older message, queued while the link reconnected
			if again = got.msg.Call.ID == 3; string(got.msg.Call.Body) != text {
				t.Errorf("got call %d: %q", got.msg.Call.ID, got.msg.Call.Body)
			}
		case <-time.After(time.Millisecond):
		}
	}
}

// When a dial fails, the transport reports whether the cause was a closed port or the network.
func testUnreachable(t *testing.T, p *Peers) {
	for cause, refused := range map[error]bool{syscall.ECONNREFUSED: true, syscall.EHOSTUNREACH: false} {
		var down atomic.Bool
		a := p.start(1, func(o *transport.Options) {
			o.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				if down.Load() {
					return nil, &net.OpError{Op: "dial", Err: os.NewSyscallError("connect", cause)}
				}
				return p.dial(ctx, addr)
			}
		})
		b := p.start(2, nil)
		a.Send(2, calls, call(1, ""))
		await(t, b.inbox)
		if len(a.unreachable) > 0 {
			t.Error("a peer that was reached is unreachable")
		}
		down.Store(true)
		b.stop()
		await(t, a.disconnected)
		if got := await(t, a.unreachable); got != refused {
			t.Errorf("%v: refused is %v", cause, got)
		}
		a.stop()
	}
}

// If a link is backing off, Kick makes it accept messages again and queue them for its next
// connection. Without this, the node would drop its replies to a peer that has just connected.
func testKickReopensQueue(t *testing.T, p *Peers) {
	var failed atomic.Bool
	a := p.start(1, func(o *transport.Options) {
		o.Rand = func() float64 { return 1 }
		o.Dial = func(context.Context, string) (net.Conn, error) {
			if !failed.CompareAndSwap(false, true) {
				<-p.flows // every dial after the first blocks here
			}
			return nil, errRefused
		}
	})
	a.Send(2, calls, call(1, ""))
	await(t, a.unreachable)
	a.Kick(2)
	if !a.Send(2, calls, call(2, "")) {
		t.Error("a reply was dropped")
	}
}

// blockedHandler is a Handler that blocks until its channel is closed.
type blockedHandler chan struct{}

// Receive implements transport.Handler.
func (s blockedHandler) Receive(base.NodeID, []wire.Message) { <-s }

// A link closes its connection if the peer stops accepting data.
func testStall(t *testing.T, p *Peers) {
	a := p.start(1, func(o *transport.Options) { o.Stall = 50 * time.Millisecond })
	free := make(blockedHandler)
	p.start(2, func(o *transport.Options) { o.Handler = free })
	defer close(free)
	for body := strings.Repeat("x", 1<<20); ; {
		a.Send(2, transport.ClassBulk, call(1, body))
		select {
		case err := <-a.disconnected:
			if !strings.Contains(err.Error(), "did not accept any data") {
				t.Errorf("the connection broke because of %v", err)
			}
			return
		case <-time.After(time.Millisecond): // the queue is full, or soon will be
		}
	}
}

// shortDeadlineConn is a connection that shortens every deadline to 50 ms.
type shortDeadlineConn struct{ net.Conn }

// SetDeadline implements net.Conn.
func (h shortDeadlineConn) SetDeadline(at time.Time) error {
	if !at.IsZero() {
		at = time.Now().Add(50 * time.Millisecond)
	}
	return h.Conn.SetDeadline(at)
}

// A link does not wait forever for a peer that accepts the connection but never responds.
func testHandshakeTimeout(t *testing.T, p *Peers) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	p.addresses[name(2)] = l.Addr().String()
	a := p.start(1, func(o *transport.Options) {
		o.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := p.dial(ctx, addr)
			return shortDeadlineConn{c}, err
		}
	})
	a.Send(2, calls, call(1, ""))
	conn, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if refused := await(t, a.unreachable); refused {
		t.Error("the node reported that nothing listens at the address")
	}
	if _, err := io.Copy(io.Discard, conn); err != nil {
		t.Logf("the connection ended with %v", err) // an error also means that the connection ended
	}
}
