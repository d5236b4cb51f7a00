package main

import (
	"bytes"
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// unread is a full pipe.
type unread struct{ began, end chan struct{} }

func (u unread) Write(p []byte) (int, error) {
	u.began <- struct{}{}
	<-u.end
	return 0, io.ErrClosedPipe
}

// A subscription that is blocked writing to a full pipe exits after a signal.
func TestSubscribeExitsOnSignalWithBlockedStdout(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("event", "publish", "t", strings.Repeat("x", 1000), "--count", "500")
	out := unread{began: make(chan struct{}, 1), end: make(chan struct{})}
	defer close(out.end)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var errOut bytes.Buffer
	ended := make(chan int, 1)
	go func() {
		ended <- run(ctx, s.app("", out, &errOut), []string{"event", "subscribe", "t", "--group", "g"})
	}()
	<-out.began
	cancel()
	select {
	case code := <-ended:
		if code != cli.ExitError || !strings.Contains(errOut.String(), "is not being read") {
			t.Errorf("exit %d: %s", code, errOut.String())
		}
	case <-time.After(20 * time.Second):
		t.Fatal("it does not end")
	}
}

// A command that waits for stdin ends after a signal.
func TestStdinReadStopsOnSignal(t *testing.T) {
	s := newShell(t)
	s.terminal = true
	s.ok("topic", "create", "t")
	for _, args := range [][]string{
		{"kv", "put", "k", "-"}, {"event", "publish", "t", "-"}, {"kv", "del", "", "--prefix"},
		{"topic", "delete", "t"},
	} {
		ctx, cancel := context.WithCancel(t.Context())
		in, w := io.Pipe()
		began := make(chan struct{})
		a := s.app("", io.Discard, io.Discard)
		a.In = watched{in, began}
		ended := make(chan int, 1)
		go func() { ended <- run(ctx, a, args) }()
		<-began
		cancel()
		select {
		case code := <-ended:
			if code != cli.ExitError {
				t.Errorf("%q: exit %d", args, code)
			}
		case <-time.After(20 * time.Second):
			t.Fatalf("%q does not end", args)
		}
		w.Close()
	}
	if out := s.ok("topic", "list"); !strings.Contains(out, "t ") {
		t.Errorf("the topic is gone: %s", out)
	}
}

// watched is a reader that signals when it is read.
type watched struct {
	io.Reader
	began chan struct{}
}

func (b watched) Read(p []byte) (int, error) {
	close(b.began)
	return b.Reader.Read(p)
}
