package transport

import (
	"net"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// A peer whose kernel still responds has the full Options.Stall to accept a frame.
func TestLinkSurvivesPeerWithZeroWindow(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	connected, broke := make(chan struct{}, 1), make(chan error, 1)
	links, err := NewLinks(Options{
		Self: base.NodeDescriptor{Node: 1}, Cluster: base.ClusterID{1}, Handler: &callLog{},
		Resolve: func(base.NodeID) (string, bool) { return l.Addr().String(), true },
		Listener: Listener{
			Connected:    func(base.NodeID, Class) { connected <- struct{}{} },
			Disconnected: func(_ base.NodeID, _ Class, err error) { broke <- err },
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer links.Close()
	links.Send(2, ClassCalls, call(1, ""))
	conn, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_ = conn.(*net.TCPConn).SetReadBuffer(4 << 10)
	if _, err := conn.Read(make([]byte, len(Preface))); err != nil {
		t.Fatal(err)
	}
	theirs := handshake{version: protocolVersion, cluster: base.ClusterID{1}, node: base.NodeDescriptor{Node: 2}}
	if _, err := conn.Write(theirs.append(nil)); err != nil {
		t.Fatal(err)
	}
	<-connected
	watch := links.link(linkKey{2, ClassCalls}).watch
	poll.True(t, "the end of the polls of an idle connection", func() bool {
		watch.mu.Lock()
		defer watch.mu.Unlock()
		return !watch.polling
	})
	began := time.Now()
	for range 30 { // more than the kernels keep between them
		links.Send(2, ClassCalls, call(1, strings.Repeat("x", 1<<20)))
	}
	select {
	case err := <-broke:
		t.Errorf("the link broke after %v: %v", time.Since(began), err)
	case <-time.After(3 * ackTimeout / 2):
	}
}
