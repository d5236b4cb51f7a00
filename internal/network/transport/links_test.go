package transport

import (
	"bufio"
	"bytes"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

func call(id uint64, body string) wire.Message {
	return wire.Message{Call: &wire.Call{ID: id, Method: wire.MethodPropose, Body: []byte(body)}}
}

// listen serves the connections of peers with the same carrier as g until the test ends.
func listen(t testing.TB, g *Links) (addr string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	g.Register(server)
	var serving sync.WaitGroup
	if g.opts.Carrier == GRPC {
		serving.Go(func() { _ = server.Serve(l) }) // ends when the server stops
	} else {
		serving.Go(func() {
			for {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				serving.Go(func() { g.Serve(conn) })
			}
		})
	}
	t.Cleanup(func() {
		g.Close()
		l.Close()
		server.Stop()
		serving.Wait()
	})
	return l.Addr().String()
}

// Over each carrier, a node rejects peers that use another protocol version, and sends them the
// reason.
func TestHandshakeRejectsOtherProtocolVersion(t *testing.T) {
	for carrier, greet := range handshakers {
		g, err := NewLinks(Options{
			Self: base.NodeDescriptor{Node: 1}, Cluster: base.ClusterID{1}, Handler: &callLog{}, Carrier: carrier,
			Resolve: func(base.NodeID) (string, bool) { return "", false },
		})
		if err != nil {
			t.Fatal(err)
		}
		addr := listen(t, g)
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		stream, theirs, err := greet(conn, addr,
			handshake{version: protocolVersion + 1, cluster: base.ClusterID{1}, node: base.NodeDescriptor{Node: 2}})
		if err != nil {
			t.Fatal(carrier, err)
		}
		stream.Close()
		if theirs.rejection != fault.Invalid ||
			!strings.Contains(theirs.reason, fmt.Sprint("uses peer protocol version ", protocolVersion+1)) {
			t.Errorf("over %s, the node answers %+v", carrier, theirs)
		}
	}
}

// A port at its connection limit responds with HTTP/2 frames, which name no other cluster.
func TestHandshakeExplainsAFullPeerPort(t *testing.T) {
	ours, theirs := net.Pipe()
	defer ours.Close()
	go func() {
		defer theirs.Close()
		_, _ = theirs.Read(make([]byte, maxHandshake))
		_, _ = theirs.Write(append([]byte{0, 0, 0, 4}, make([]byte, handshakeHead-4)...))
	}()
	_, _, err := handshakeTCP(ours, "", handshake{version: protocolVersion})
	if err == nil || !strings.Contains(err.Error(), "limit of peer connections") {
		t.Errorf("got %v", err)
	}
}

// held is a connection whose Write returns late.
type held struct {
	net.Conn
	until chan struct{}
}

// Write implements net.Conn.
func (h held) Write(b []byte) (int, error) {
	n, err := h.Conn.Write(b)
	<-h.until
	return n, err
}

// A peer reconnects while the goroutine of its first connection is delayed after responding to the
// handshake. Messages from the first connection must not arrive after those from the second.
func TestOldConnectionDoesNotOvertakeNewOne(t *testing.T) {
	var got callLog
	g, err := NewLinks(Options{
		Self: base.NodeDescriptor{Node: 1}, Cluster: base.ClusterID{1}, Handler: &got,
		Resolve: func(base.NodeID) (string, bool) { return "", false },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer g.Close()
	var serving, sending sync.WaitGroup
	free, open := make(chan struct{}), make(chan struct{})
	close(open)
	connect := func(id uint64, until chan struct{}) (sent <-chan struct{}) {
		ours, theirs := net.Pipe()
		serving.Go(func() { g.Serve(held{theirs, until}) })
		_, _, err := handshakeTCP(ours, "",
			handshake{version: protocolVersion, cluster: base.ClusterID{1}, node: base.NodeDescriptor{Node: 2}})
		if err != nil {
			t.Fatal(err)
		}
		done := make(chan struct{})
		sending.Go(func() {
			defer close(done)
			// fails if the node has closed the connection
			_, _ = ours.Write(appendFrame(nil, []wire.Message{call(id, "")}))
			ours.Close()
		})
		return done
	}
	connect(1, free)
	select {
	case <-connect(2, open):
	case <-time.After(20 * time.Millisecond): // the second stream waits for the end of the first
	}
	close(free)
	sending.Wait()
	serving.Wait()
	if !slices.Equal(got, callLog{2}) {
		t.Errorf("the calls %v arrived, want only the second", got)
	}
}

// A node that has not joined a cluster serves gRPC but accepts no peer messages, and the error
// explains that.
func TestUninitializedNodeAcceptsNoMessages(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) }) // ends when the server stops
	defer serving.Wait()
	defer server.Stop()
	conn, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	_, _, err = handshakeGRPC(conn, l.Addr().String(), handshake{})
	if fault.KindOf(err) != fault.Unavailable ||
		!strings.Contains(err.Error(), "does not accept node-to-node messages over gRPC") {
		t.Errorf("the error is %v", err)
	}
}

func TestHandshake(t *testing.T) {
	h := handshake{
		version: protocolVersion, cluster: base.ClusterID{1, 2, 3}, class: ClassBulk,
		node: base.NodeDescriptor{Node: 1 << 60, Peer: "10.0.0.1:7401", Instance: 7,
			Incarnation: base.Incarnation{Directory: 2, Starts: 3, Process: 1 << 63}},
		rejection: fault.Unavailable, reason: "because",
	}
	b := h.append(nil)
	if got, err := readHandshake(bytes.NewReader(b)); err != nil || got != h {
		t.Fatalf("got %+v, %v", got, err)
	}
	for i := range b {
		bad := bytes.Clone(b)
		bad[i] ^= 0x40
		got, err := readHandshake(bytes.NewReader(bad))
		if err == nil {
			err = got.check(h.cluster)
		}
		if err == nil {
			t.Fatalf("damage at %d is not noticed", i)
		}
		if _, err := readHandshake(bytes.NewReader(b[:i])); err == nil {
			t.Fatalf("%d bytes are taken for a handshake", i)
		}
	}
	for _, c := range []struct {
		change func(*handshake)
		want   fault.Kind
	}{
		{func(h *handshake) {}, 0},
		{func(h *handshake) { h.cluster[15]++ }, fault.WrongCluster},
		{func(h *handshake) { h.version++ }, fault.Invalid},
		{func(h *handshake) { h.node.Node = 0 }, fault.Corrupt},
		{func(h *handshake) { h.class = Classes }, fault.Corrupt},
	} {
		x := h
		c.change(&x)
		if got := fault.KindOf(x.check(h.cluster)); got != c.want {
			t.Errorf("%+v: %v, want %v", x, got, c.want)
		}
	}
}

// The transport does not allocate a frame just because its length is announced. A length above
// the limit ends the connection.
func TestAnnouncedLengths(t *testing.T) {
	for _, c := range []struct {
		head string
		want fault.Kind
	}{
		{"\xff\xff\xff\xff", fault.Corrupt},
		{"\x02\x00\x00\x01", fault.Corrupt},
		{"\x02\x00\x00\x00", fault.Internal}, // the limit; it is cut off
	} {
		var err error
		n := testing.AllocsPerRun(1, func() {
			_, err = readFrame(bufio.NewReader(strings.NewReader(c.head + "rest")))
		})
		if fault.KindOf(err) != c.want || n > 20 {
			t.Errorf("%x: %v", c.head, err)
		}
	}
	long := appendFrame(nil, []wire.Message{call(1, strings.Repeat("x", 5<<20))})
	frame, err := readFrame(bufio.NewReader(bytes.NewReader(long)))
	if err != nil || !bytes.Equal(frame, long[frameHead:]) {
		t.Errorf("a long frame: %d bytes, %v", len(frame), err)
	}
}

func TestOptionsAreChecked(t *testing.T) {
	good := Options{
		Self: base.NodeDescriptor{Node: 1}, Cluster: base.ClusterID{1}, Handler: &callLog{},
		Resolve: func(base.NodeID) (string, bool) { return "", false },
	}
	if _, err := good.withDefaults(); err != nil {
		t.Fatal(err)
	}
	for i, change := range []func(*Options){
		func(o *Options) { o.Self.Node = 0 },
		func(o *Options) { o.Cluster = base.ClusterID{} },
		func(o *Options) { o.Handler = nil },
		func(o *Options) { o.Resolve = nil },
		func(o *Options) { o.Queues[ClassBulk].Bytes = -1 },
	} {
		o := good
		change(&o)
		if _, err := NewLinks(o); fault.KindOf(err) != fault.Invalid {
			t.Errorf("change %d: %v", i, err)
		}
	}
}

func TestBackoffGrowsToItsBound(t *testing.T) {
	l := &link{t: &Links{opts: Options{Rand: func() float64 { return 1 }}}}
	err := fault.New(fault.Unavailable, "")
	if d := l.backoff(0, err); d != backoffMin {
		t.Errorf("first wait %v", d)
	}
	last := time.Duration(0)
	for i := range 100 {
		d := l.backoff(i, err)
		if d < last || d > backoffMax {
			t.Fatalf("wait %d is %v after %v", i, d, last)
		}
		last = d
	}
	if last != backoffMax {
		t.Errorf("waits end at %v", last)
	}
}

// callLog is a Handler that keeps the ids of the calls that it gets.
type callLog []uint64

func (l *callLog) Receive(_ base.NodeID, msgs []wire.Message) {
	for _, m := range msgs {
		*l = append(*l, m.Call.ID)
	}
}
