package transport

import (
	"context"
	"net"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/almanacdb/almanac/internal/core/base"
)

// A link breaks quickly if the peer's kernel acknowledges nothing. Otherwise it would recover late
// after a network partition, because TCP retransmits with exponential backoff.
func TestLinkBreaksWithoutTCPAcks(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	dialled, connected := make(chan *net.TCPConn, 1), make(chan struct{}, 1)
	node := func(id base.NodeID) *Links {
		links, err := NewLinks(Options{
			Self: base.NodeDescriptor{Node: id}, Cluster: base.ClusterID{1}, Handler: &callLog{},
			Resolve:  func(base.NodeID) (string, bool) { return l.Addr().String(), true },
			Listener: Listener{Connected: func(base.NodeID, Class) { connected <- struct{}{} }},
			Dial: func(ctx context.Context, addr string) (net.Conn, error) {
				var d net.Dialer
				c, err := d.DialContext(ctx, "tcp", addr)
				if err == nil {
					dialled <- c.(*net.TCPConn)
				}
				return c, err
			},
		})
		if err != nil {
			t.Fatal(err)
		}
		return links
	}
	a, b := node(1), node(2)
	defer a.Close()
	defer b.Close()
	a.Send(2, ClassCalls, call(1, ""))
	conn, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	go b.Serve(conn) // until b closes
	<-connected
	raw, err := (<-dialled).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	err = raw.Control(func(fd uintptr) {
		if ms, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT); err != nil ||
			ms != int(ackTimeout.Milliseconds()) {
			t.Errorf("the link would break after %d ms, %v", ms, err)
		}
	})
	if err != nil {
		t.Fatal(err)
	}
}
