package socket

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/nettest"
)

// pair returns the two ends of a new connection.
func pair(t *testing.T) (a, b *net.TCPConn) {
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if a, err = net.DialTCP("tcp", nil, l.Addr().(*net.TCPAddr)); err == nil {
		b, err = l.AcceptTCP()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = a.Close(), b.Close() })
	return a, b
}

func TestDirectIsAConn(t *testing.T) {
	nettest.TestConn(t, func() (_, _ net.Conn, stop func(), _ error) {
		a, b := pair(t)
		return Direct(a), Direct(b), func() { _, _ = a.Close(), b.Close() }, nil
	})
}

// Each write exceeds the socket's buffers, and so takes many system calls.
func TestConcurrentWritesDoNotInterleave(t *testing.T) {
	a, b := pair(t)
	from, blocks := Direct(a), [2][]byte{}
	var writers sync.WaitGroup
	for i := range blocks {
		blocks[i] = make([]byte, 16<<20)
		_, _ = rand.NewChaCha8([32]byte{byte(i)}).Read(blocks[i])
		writers.Go(func() {
			if n, err := from.Write(blocks[i]); n != len(blocks[i]) || err != nil {
				t.Errorf("wrote %d bytes: %v", n, err)
			}
		})
	}
	got := make([]byte, 32<<20)
	_, err := io.ReadFull(Direct(b), got)
	writers.Wait()
	if err != nil || !bytes.Contains(got, blocks[0]) || !bytes.Contains(got, blocks[1]) {
		t.Errorf("a block did not arrive in one piece: %v", err)
	}
}

// Callers such as net/http and crypto/tls inspect the errors of their connections.
func TestErrorsAreThoseOfTCP(t *testing.T) {
	for name, cause := range map[string]func(own, peer *net.TCPConn) error{
		"deadline": func(own, _ *net.TCPConn) error { return own.SetDeadline(time.Unix(1, 0)) },
		"closed":   func(own, _ *net.TCPConn) error { return own.Close() },
		"ended":    func(_, peer *net.TCPConn) error { return peer.CloseWrite() },
		"reset":    func(_, peer *net.TCPConn) error { return errors.Join(peer.SetLinger(0), peer.Close()) },
	} {
		outcome := func(wrap func(*net.TCPConn) net.Conn) (texts [2]string) {
			own, peer := pair(t)
			c := wrap(own)
			if err := cause(own, peer); err != nil {
				t.Fatal(err)
			}
			for i, transfer := range []func([]byte) (int, error){c.Read, c.Write} {
				_, err := transfer([]byte{1})
				if failed, ok := err.(*net.OpError); ok {
					failed.Source, failed.Addr = nil, nil // each pair has other ports
				}
				if err != nil {
					texts[i] = err.Error()
				}
			}
			return texts
		}
		got, want := outcome(Direct), outcome(func(c *net.TCPConn) net.Conn { return c })
		if got != want || got[0] == "" {
			t.Errorf("%s: a read and a write return %q, want %q", name, got, want)
		}
	}
}
