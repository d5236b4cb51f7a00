package transport

import (
	"net"
	"testing"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
)

func TestCallersReportsThePeerWithoutRejectingIt(t *testing.T) {
	for carrier, shakeHands := range handshakers {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		reported := make(chan string, 1)
		callers, server := Callers(func(peer string) { reported <- peer }), grpc.NewServer()
		callers.Register(server)
		go func() {
			if carrier == GRPC {
				_ = server.Serve(l)
			} else if conn, err := l.Accept(); err == nil {
				callers.Serve(conn)
			}
		}()
		conn, err := net.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		ours := handshake{version: protocolVersion, node: base.NodeDescriptor{Node: 2, Peer: "two:7401"}}
		if _, _, err := shakeHands(conn, l.Addr().String(), ours); err == nil || permanent(err) {
			t.Errorf("%s: the caller got %v, and would not dial again soon", carrier, err)
		}
		if peer := <-reported; peer != "two:7401" {
			t.Errorf("%s: the caller is %q", carrier, peer)
		}
		server.Stop()
		_, _ = conn.Close(), l.Close()
	}
}
