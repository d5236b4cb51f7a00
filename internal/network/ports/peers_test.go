package ports

import (
	"io"
	"net"
	"testing"

	"github.com/almanacdb/almanac/internal/network/transport"
)

// A connection that begins with the transport's preface goes to the transport, and any other goes
// to gRPC, with no bytes lost. An idle connection blocks no other, and is closed with the listener.
func TestPeerPortSeparatesTransportFromGRPC(t *testing.T) {
	port, _ := bind(t, 10)
	toTransport := make(chan string, 1)
	p := port.PeerListener(func(c net.Conn) {
		defer c.Close()
		b, _ := io.ReadAll(c)
		toTransport <- string(b)
	})
	dial := func(says string) net.Conn {
		t.Helper()
		c, err := net.Dial("tcp", p.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := c.Write([]byte(says)); err != nil {
			t.Fatal(err)
		}
		return c
	}
	silent := dial("")
	defer silent.Close()
	for _, peer := range []string{transport.Preface + "hello", "POST /almanac.peer.v1/messages/calls HTTP/1.1"} {
		dial(peer).Close()
		if got := <-toTransport; got != peer {
			t.Errorf("the transport reads %q, not %q", got, peer)
		}
	}
	const other = "PRI * HTTP/2.0"
	dial(other).Close()
	conn, err := p.Accept()
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(conn); string(got) != other {
		t.Errorf("gRPC reads %q, %v", got, err)
	}
	conn.Close()
	if err := p.Close(); err != nil {
		t.Error(err)
	}
	if _, err := silent.Read(make([]byte, 1)); err == nil {
		t.Error("a silent connection outlives the port")
	}
	if _, err := p.Accept(); err == nil {
		t.Error("accepts after Close")
	}
}
