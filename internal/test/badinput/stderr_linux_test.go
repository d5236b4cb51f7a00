//go:build e2e

package badinput

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// stuck runs a node whose stderr is a full pipe. unread is the end that nobody reads.
func stuck(t *testing.T) (cmd *exec.Cmd, address string, unread *os.File) {
	t.Helper()
	path, err := binary()
	if err != nil {
		t.Fatal(err)
	}
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	if err := w.SetWriteDeadline(time.Now().Add(100 * time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	if _, err := w.Write(make([]byte, 2<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("the pipe takes all: %v", err)
	}
	args := []string{"start", "--log-level", "debug", "--data-dir", t.TempDir(), "--memory", "256MiB"}
	ports, err := localcluster.FreePorts(3)
	if err != nil {
		t.Fatal(err)
	}
	for i, flag := range []string{"--peer", "--http", "--listen"} {
		address = fmt.Sprintf("127.0.0.1:%d", ports[i])
		args = append(args, flag, address)
	}
	cmd = exec.Command(path, args...)
	cmd.Stderr = w
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	w.Close()
	t.Cleanup(func() { _ = cmd.Process.Kill() })
	return cmd, address, r
}

// serves checks that a node answers.
func serves(t *testing.T, address string) {
	t.Helper()
	c := connect(t, client.Options{}, address)
	poll.True(t, "the node serves", func() bool {
		_, err := c.KV.Put(t.Context(), []byte("k"), []byte("v"))
		return err == nil
	})
	if kv, err := c.KV.Get(t.Context(), []byte("k")); err != nil || string(kv.Value) != "v" {
		t.Errorf("the node answers %v, %v", kv, err)
	}
	_ = c.Close()
}

// ends sends a signal and waits for the end of the process.
func ends(t *testing.T, cmd *exec.Cmd, sig syscall.Signal, within time.Duration) {
	t.Helper()
	ended := make(chan error, 1)
	if err := cmd.Process.Signal(sig); err != nil {
		t.Fatal(err)
	}
	go func() { ended <- cmd.Wait() }()
	select {
	case err := <-ended:
		if sig == syscall.SIGTERM && err != nil {
			t.Errorf("it ended with %v", err)
		}
	case <-time.After(within):
		t.Errorf("it runs on %v after %v", within, sig)
		_ = cmd.Process.Kill()
		<-ended
	}
}

// A node works and stops normally even if no process reads its log output.
func TestBlockedStderrDoesNotStallNode(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	t.Run("and it is told to stop", func(t *testing.T) {
		cmd, address, _ := stuck(t)
		serves(t, address)
		ends(t, cmd, syscall.SIGTERM, time.Minute)
	})
	t.Run("and it is told to say where it stands", func(t *testing.T) {
		cmd, address, _ := stuck(t)
		serves(t, address)
		ends(t, cmd, syscall.SIGQUIT, time.Minute)
	})
	t.Run("any more", func(t *testing.T) {
		cmd, address, unread := stuck(t)
		serves(t, address)
		unread.Close()
		serves(t, address)
		ends(t, cmd, syscall.SIGTERM, time.Minute)
	})
	t.Run("for a while", func(t *testing.T) {
		cmd, address, unread := stuck(t)
		serves(t, address)
		read := make(chan string, 1)
		go func() {
			all, _ := io.ReadAll(unread)
			read <- strings.TrimLeft(string(all), "\x00")
		}()
		ends(t, cmd, syscall.SIGTERM, time.Minute)
		if log := <-read; !strings.Contains(log, "clients at "+address) || !strings.HasSuffix(log, "\n") {
			t.Errorf("the log is %.2000q", log)
		}
	})
}
