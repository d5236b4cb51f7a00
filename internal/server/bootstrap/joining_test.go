package bootstrap

import (
	"bufio"
	"context"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A waiting node soon logs a warning if --join names a client port or an address on which no
// process listens.
func TestWaitLogsBadJoinAddresses(t *testing.T) {
	client, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	served := make(chan struct{})
	go func() { _ = s.Serve(client); close(served) }()
	nobody := places(t, 1)[0].listen

	logged, log := io.Pipe()
	logger := slog.New(slog.NewTextHandler(log, nil))
	self := NewSelf(base.NodeDescriptor{Address: "127.0.0.1:1", Peer: "127.0.0.1:2"}, logger)
	ctx, cancel := context.WithCancel(poll.Context(t, 20*time.Second))
	ended := make(chan struct{})
	f, err := New(self, Options{Join: []string{client.Addr().String(), nobody}, Dial: transport.Dial, Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		f.Wait(ctx)
		_ = log.Close()
		close(ended)
	}()
	missing := map[string]string{client.Addr().String(): "is not the peer address", nobody: "does not respond"}
	for lines := bufio.NewScanner(logged); len(missing) > 0 && lines.Scan(); {
		for address, says := range missing {
			if strings.Contains(lines.Text(), "peer="+address) && strings.Contains(lines.Text(), says) {
				delete(missing, address)
			}
		}
	}
	if len(missing) > 0 {
		t.Errorf("the log does not tell of %v", missing)
	}
	cancel()
	go func() { _, _ = io.Copy(io.Discard, logged) }() // what is logged until the end
	<-ended
	s.Stop()
	<-served
}
