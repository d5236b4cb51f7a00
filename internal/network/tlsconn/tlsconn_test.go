package tlsconn

import (
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func authority(t *testing.T, hosts ...string) certs.Dir {
	t.Helper()
	d := certs.Dir{Path: t.TempDir(), Now: time.Now}
	if err := errors.Join(d.NewAuthority(), d.NewNode(d.Path, hosts...)); err != nil {
		t.Fatal(err)
	}
	return d
}

func open(t *testing.T, d certs.Dir, both bool) *Layer {
	t.Helper()
	s, err := New(d, both)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// serve accepts connections for nodes, which it echoes, until the test ends. With no seal it sends
// clear text.
func serve(t *testing.T, s *Layer) (addr string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			if s == nil {
				_, _ = io.WriteString(conn, "clear text")
				_ = conn.Close()
				continue
			}
			if c, err := s.Accept(conn, Nodes, "h2"); err == nil {
				go func() {
					_, _ = io.Copy(c, c)
					_ = c.Close()
				}()
			} else {
				_ = conn.Close()
			}
		}
	}()
	t.Cleanup(func() {
		_ = l.Close()
		<-done
	})
	return l.Addr().String()
}

func echoes(c net.Conn) error {
	_ = c.SetDeadline(time.Now().Add(20 * time.Second))
	if _, err := c.Write([]byte("x")); err != nil {
		return err
	}
	_, err := io.ReadFull(c, make([]byte, 1))
	return err
}

func TestDialVerifiesHostOfPeer(t *testing.T) {
	ours := authority(t, "127.0.0.1")
	elsewhere := certs.Dir{Path: t.TempDir(), Now: time.Now}
	if err := ours.NewNode(elsewhere.Path, "other.example"); err != nil {
		t.Fatal(err)
	}
	s := open(t, ours, false)
	for what, x := range map[string]struct {
		server *Layer
		ok     bool
	}{
		"the node": {s, true}, "one with the certificate of another host": {open(t, elsewhere, false), false},
		"one of another cluster":    {open(t, authority(t, "127.0.0.1"), false), false},
		"one that does not encrypt": {nil, false},
	} {
		c, err := s.Dial(t.Context(), serve(t, x.server))
		if (err == nil) != x.ok {
			t.Errorf("%s: %v", what, err)
		}
		if err == nil {
			if err := echoes(c); err != nil {
				t.Errorf("%s: %v", what, err)
			}
			_ = c.Close()
		}
	}
}

// If nodes reject each other's certificates because a clock is wrong, the error on the node with
// that clock mentions the clock.
func TestErrorsNameAWrongClock(t *testing.T) {
	ours := authority(t, "127.0.0.1")
	addr := serve(t, open(t, ours, false))
	for _, off := range []time.Duration{5 * time.Hour, 3 * 365 * 24 * time.Hour} {
		wrong := certs.Dir{Path: t.TempDir(), Now: func() time.Time { return time.Now().Add(off) }}
		if err := (certs.Dir{Path: ours.Path, Now: wrong.Now}).NewNode(wrong.Path, "127.0.0.1"); err != nil {
			t.Fatal(err)
		}
		c, err := open(t, wrong, false).Dial(t.Context(), addr)
		if err == nil {
			err = echoes(c)
			_ = c.Close()
		}
		if err == nil || !strings.Contains(err.Error(), "clock") {
			t.Errorf("%v ahead: %v", off, err)
		}
	}
}

// While TLS is being enabled in a cluster, its nodes also connect to those that do not use it yet.
func TestDialFallsBackToPlaintextInMixedMode(t *testing.T) {
	c, err := open(t, authority(t, "127.0.0.1"), true).Dial(t.Context(), serve(t, nil))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if text, err := io.ReadAll(c); string(text) != "clear text" {
		t.Errorf("%q, %v", text, err)
	}
}

// A cluster can rotate its CA without downtime: a connection is closed only when the CA that it
// relies on is removed. Invalid files change nothing.
func TestReloadRotatesCAsWithoutDowntime(t *testing.T) {
	before, after := authority(t, "127.0.0.1"), authority(t, "127.0.0.1")
	s := open(t, before, false)
	old, err := s.Dial(t.Context(), serve(t, s))
	if err != nil {
		t.Fatal(err)
	}
	defer old.Close()
	read := func(d certs.Dir, name string) []byte {
		b, err := os.ReadFile(filepath.Join(d.Path, name))
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	put := func(name string, b []byte) {
		if err := os.WriteFile(filepath.Join(before.Path, name), b, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	put("ca.crt", append(read(before, "ca.crt"), read(after, "ca.crt")...))
	put("tls.crt", read(after, "tls.crt"))
	if err := s.Reload(); fault.KindOf(err) != fault.Invalid {
		t.Errorf("half a pair: %v", err)
	}
	put("tls.key", read(after, "tls.key"))
	if err := s.Reload(); err != nil {
		t.Fatal(err)
	}
	if err := echoes(old); err != nil {
		t.Errorf("with both CAs: %v", err)
	}
	put("ca.crt", read(after, "ca.crt"))
	if err := s.Reload(); err != nil {
		t.Fatal(err)
	}
	if err := echoes(old); err == nil {
		t.Error("a connection outlives its CA")
	}
	if !old.(*Conn).Rejected() {
		t.Error("the connection does not show that the node has closed it")
	}
	c, err := s.Dial(t.Context(), serve(t, s))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if err := echoes(c); err != nil {
		t.Errorf("with the new CA: %v", err)
	}
}
