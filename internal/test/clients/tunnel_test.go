//go:build e2e

package clients

import (
	"errors"
	"net"
	"sync"
	"testing"
)

// These errors make a tunnel drop a chunk, and end its connection.
var (
	errCut     = errors.New("both sides see the connection close")
	errAbandon = errors.New("the client sees the connection close, and the node sees only silence")
)

// tunnel is a TCP proxy. It takes the place of the HTTP proxies for a client that uses gRPC.
type tunnel struct {
	node func() string // returns the address for a new connection
	// inspect sees each chunk before it is forwarded. It may delay the chunk, or return an error.
	inspect func(node string, chunk []byte, toClient bool) error
}

// start returns the tunnel's address.
func (p tunnel) start(t *testing.T) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go p.serve(conn, t.Context().Done())
		}
	}()
	return listener.Addr().String()
}

func (p tunnel) serve(client net.Conn, testEnded <-chan struct{}) {
	var copies sync.WaitGroup
	defer copies.Wait()
	defer client.Close()
	address := p.node()
	node, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer node.Close()
	ended := make(chan error, 2)
	copies.Go(func() { ended <- p.forward(address, client, node, false) })
	copies.Go(func() { ended <- p.forward(address, node, client, true) })
	if errors.Is(<-ended, errAbandon) {
		_ = client.Close()
		<-testEnded
	}
}

func (p tunnel) forward(node string, from, to net.Conn, toClient bool) error {
	buffer := make([]byte, 16<<10)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return err
		}
		if err := p.inspect(node, buffer[:n], toClient); err != nil {
			return err
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return err
		}
	}
}
