package ports

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// told is what a port's listener was told last, and how often.
type told struct {
	mu    sync.Mutex
	last  observe.Connections
	times int
}

func (l *told) hear(c observe.Connections) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last, l.times = c, l.times+1
}

// wait waits for a count of connections.
func (l *told) wait(t *testing.T, want observe.Connections) {
	t.Helper()
	poll.Until(t, 3*time.Second, fmt.Sprintf("%+v", want), func(context.Context) error {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.last != want {
			return fmt.Errorf("%+v after %d", l.last, l.times)
		}
		return nil
	})
}

// bind returns a port that takes limit connections.
func bind(t *testing.T, limit int) (*Port, *told) {
	t.Helper()
	tcp, err := listen("listen", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l := &told{}
	p := &Port{
		name: "client", limit: limit, rejection: []byte("full"), tcp: tcp,
		listener: observe.Join(observe.Listener{ConnectionRejected: l.hear}),
	}
	t.Cleanup(func() { _ = p.Close() })
	return p, l
}

// bounded serves a port that takes limit connections and echoes what they send.
func bounded(t *testing.T, limit int) (addr string, p *Port, l *told) {
	t.Helper()
	p, l = bind(t, limit)
	b := p.Listener()
	var serving sync.WaitGroup
	serving.Go(func() {
		for {
			c, err := b.Accept()
			if err != nil {
				return
			}
			serving.Go(func() {
				_, _ = io.Copy(c, c)
				_ = c.Close()
			})
		}
	})
	t.Cleanup(func() {
		_ = b.Close()
		serving.Wait()
	})
	return b.Addr().String(), p, l
}

func dialTo(t *testing.T, addr string) net.Conn {
	t.Helper()
	c, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	_ = c.SetDeadline(time.Now().Add(20 * time.Second))
	return c
}

// echoes says whether a connection is served.
func echoes(c net.Conn) bool {
	if _, err := c.Write([]byte("x")); err != nil {
		return false
	}
	var b [1]byte
	_, err := io.ReadFull(c, b[:])
	return err == nil && b[0] == 'x'
}

// ended waits for a connection's end and returns what came before.
func ended(t *testing.T, c net.Conn) string {
	t.Helper()
	b, err := io.ReadAll(c)
	if errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the connection is still open")
	}
	return string(b)
}

func TestPortEvictsIdleConnectionAtLimit(t *testing.T) {
	addr, l, log := bounded(t, 3)
	spoken := dialTo(t, addr)
	if !echoes(spoken) {
		t.Fatal("not served")
	}
	first, second := dialTo(t, addr), dialTo(t, addr)
	poll.Until(t, 3*time.Second, "three are open", func(context.Context) error {
		if n := l.count(); n != 3 {
			return fmt.Errorf("%d are", n)
		}
		return nil
	})
	if fourth := dialTo(t, addr); !echoes(fourth) {
		t.Error("no quiet connection made room")
	}
	if got := ended(t, first); got != "" {
		t.Errorf("the oldest quiet connection got %q", got)
	}
	if !echoes(second) || !echoes(spoken) {
		t.Error("another one was closed")
	}
	log.wait(t, observe.Connections{Port: "client", Idle: 1, Open: 3, Limit: 3})
}

func TestPortRejectsConnectionsAboveLimit(t *testing.T) {
	addr, _, log := bounded(t, 2)
	one, two := dialTo(t, addr), dialTo(t, addr)
	if !echoes(one) || !echoes(two) {
		t.Fatal("not served")
	}
	if got := ended(t, dialTo(t, addr)); got != "full" {
		t.Errorf("the third was told %q", got)
	}
	_ = ended(t, dialTo(t, addr))
	log.wait(t, observe.Connections{Port: "client", Rejected: 2, Open: 2, Limit: 2})
	_ = one.Close()
	poll.Until(t, 3*time.Second, "a closed one makes room", func(context.Context) error {
		if !echoes(dialTo(t, addr)) {
			return errors.New("refused")
		}
		return nil
	})
}

func TestPortClosesIdleConnection(t *testing.T) {
	tier.Long(t)
	addr, l, log := bounded(t, 10)
	began := time.Now()
	_ = ended(t, dialTo(t, addr))
	if took := time.Since(began); took < firstBytesTimeout {
		t.Errorf("closed after %v", took)
	}
	log.wait(t, observe.Connections{Port: "client", Idle: 1, Limit: 10})
	if l.count() != 0 {
		t.Errorf("%d are open", l.count())
	}
}

// Connections beyond the limit of open files would make flushes fail.
func TestConnectionsLeaveFilesForTheStores(t *testing.T) {
	p, err := Open(Options{
		Listen: "127.0.0.1:0", Peer: "127.0.0.1:0", HTTP: "127.0.0.1:0", Connections: 1 << 40, Observe: observe.Join(),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	if sum, spare := p.Client.limit+p.Peer.limit+p.HTTP.limit, engine.SpareFiles(); sum > spare ||
		p.Client.limit < spare/2 {
		t.Errorf("%d of %d files are for connections, %d of them for clients", sum, spare, p.Client.limit)
	}
	for _, x := range [][4]int{
		{1 << 20, 10_000, 1000, 4000}, {14_780, 10_000, 1000, 2302}, {412, 248, 41, 82}, {1948, 1171, 194, 389},
	} {
		clients, peers, web := divideFiles(x[0], 10_000)
		if clients != x[1] || peers != x[2] || web != x[3] {
			t.Errorf("of %d files: %d, %d, %d", x[0], clients, peers, web)
		}
	}
}

// A limit of 256 open files leaves 28 spare ones, and a limit of 150 leaves -25.
func TestFewFilesStillAdmitPeers(t *testing.T) {
	if clients, peers, _ := divideFiles(28, 10_000); clients < 1 || peers < 12 {
		t.Errorf("28 files allow %d client connections and %d peer connections", clients, peers)
	}
	if clients, _, _ := divideFiles(-25, 10_000); clients >= 1 {
		t.Errorf("no files allow %d client connections", clients)
	}
}
