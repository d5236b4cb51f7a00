package node

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/test/faultfs"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// failing makes writes and syncs of one store fail once broken is set, but not those of its
// manifest: Pebble cannot try them again, and a flush may be about to make one.
func failing(store string, broken *atomic.Bool, kinds ...errorfs.OpKind) func(string, *pebbleengine.Options) {
	return func(s string, o *pebbleengine.Options) {
		if s != store {
			return
		}
		o.FlushAge = 50 * time.Millisecond
		o.FS = faultfs.Wrap(vfs.Default, func(op errorfs.Op) error {
			for _, k := range kinds {
				if op.Kind == k && broken.Load() && !strings.Contains(op.Path, "MANIFEST") {
					return syscall.EIO
				}
			}
			return nil
		})
	}
}

var syncs = []errorfs.OpKind{errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo}

// S6: once its log store fails to sync, a node acknowledges no more writes.
func TestNodeStopsWhenItsLogCannotBeSynced(t *testing.T) {
	t.Parallel()
	var broken atomic.Bool
	o := testOptions(t.TempDir())
	o.Storage = failing("log", &broken, syncs...)
	n := start(t, o)
	c := connect(t, n)
	put(t, c, "a", "kept")
	broken.Store(true)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if _, err := c.KV.Put(ctx, []byte("a"), []byte("lost")); err == nil {
		t.Error("a write that was not synced was acknowledged")
	}
	select {
	case err := <-n.Failed():
		if !errors.Is(err, syscall.EIO) {
			t.Errorf("the node stops because of %v", err)
		}
	case <-poll.Context(t, 10*time.Second).Done():
		t.Fatal("the node goes on")
	}
	resp, err := http.Get("http://" + n.HTTPAddress() + "/readyz")
	if err != nil {
		t.Fatal(err)
	}
	body, _ := io.ReadAll(resp.Body)
	resp.Body.Close()
	if resp.StatusCode == http.StatusOK {
		t.Errorf("a failed node is ready: %s", body)
	}
	http.DefaultClient.CloseIdleConnections()
	if kv, err := c.KV.Get(ctx, []byte("a")); err == nil && string(kv.Value) != "kept" {
		t.Errorf("a failed node serves %q", kv.Value)
	}
	stop(n)

	o.Storage = nil
	c = connect(t, start(t, o))
	kv, err := c.KV.Get(poll.Context(t, 20*time.Second), []byte("a"))
	if err != nil || kv == nil || string(kv.Value) != "kept" && string(kv.Value) != "lost" {
		t.Errorf("after the restart: %v %v", kv, err)
	}
}

// An I/O error may be temporary, and a restore from a copy would discard acknowledged writes.
func TestUnreadableStoreNeedsARestoreOnlyIfItIsCorrupt(t *testing.T) {
	for cause, want := range map[error]string{
		syscall.EIO: "start the node again", fault.New(fault.Corrupt, "wrong checksum"): "restore the store",
	} {
		if got := fault.As(unreadable("dir", cause)).Remedy; !strings.Contains(got, want) {
			t.Errorf("%v: the remedy is %q, want %q", cause, got, want)
		}
	}
}

// The state store can be rebuilt from the log, so the node retries flushes during a temporary disk
// failure. Writes that were acknowledged in the meantime survive a restart.
func TestStateStoreThatCannotFlushLosesNothing(t *testing.T) {
	t.Parallel()
	var broken atomic.Bool
	o := testOptions(t.TempDir())
	o.Storage = failing("state", &broken, append(syncs, errorfs.OpFileWrite)...)
	n := start(t, o)
	c := connect(t, n)
	put(t, c, "a", "1")
	broken.Store(true)
	put(t, c, "b", strings.Repeat("2", 1000))
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	markStopped(n)
	n.Stop(ctx)

	o.Storage = nil
	c = connect(t, start(t, o))
	wantValue(t, c, "a", "1")
	wantValue(t, c, "b", strings.Repeat("2", 1000))
}

// S6: a read that finds corruption fails with an error that names the file, and the node stops.
func TestNodeStopsWhenAReadFindsCorruption(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	n := start(t, testOptions(dir))
	c := connect(t, n)
	value := strings.Repeat("damage me", 1000)
	put(t, c, "a", value)
	stop(n)
	tables, err := filepath.Glob(filepath.Join(dir, "state", "*.sst"))
	if err != nil || len(tables) == 0 {
		t.Fatal(tables, err)
	}
	damaged := ""
	for _, path := range tables {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if at := bytes.Index(b, []byte("damage me")); at >= 0 {
			b[at] ^= 1
			damaged = path
			if err := os.WriteFile(path, b, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	if damaged == "" {
		t.Fatal("no file holds the value")
	}
	n, err = Start(testOptions(dir))
	if err == nil {
		t.Cleanup(func() { stop(n) })
		c = connect(t, n)
		if kv, err := c.KV.Get(poll.Context(t, 10*time.Second), []byte("a")); err == nil {
			t.Errorf("served %.40q", kv.Value)
		}
		select {
		case err = <-n.Failed():
		case <-poll.Context(t, 10*time.Second).Done():
			t.Fatal("the node goes on")
		}
	}
	if f := fault.As(err); f.Kind != fault.Corrupt || f.Remedy == "" || !strings.Contains(err.Error(), damaged) {
		t.Errorf("the node stops because of %v (%v)", err, f.Remedy)
	}
}

// A node whose state store accepts no writes says so, instead of letting requests hang.
func TestStalledStoreRejectsRequests(t *testing.T) {
	t.Parallel()
	var notify func(stalled bool, reason string)
	o := testOptions(t.TempDir())
	o.Storage = func(store string, o *pebbleengine.Options) {
		if store == "state" {
			notify = o.Listener.WriteStall
		}
	}
	n := start(t, o)
	put(t, connect(t, n), "a", "1")
	notify(true, "the memtables are full")
	poll.True(t, "the node is not ready", func() bool {
		w := httptest.NewRecorder()
		n.admin.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/readyz", nil))
		return w.Code == http.StatusServiceUnavailable && strings.Contains(w.Body.String(), "is stalled")
	})
	c, err := client.Open(t.Context(), client.Options{Endpoints: []string{n.Address()}, RetryFor: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.KV.Delete(t.Context(), client.Key([]byte("a"))); err == nil ||
		!strings.Contains(err.Error(), "is stalled") {
		t.Errorf("a delete: %v", err)
	}
	notify(false, "")
	put(t, connect(t, n), "a", "2")
}
