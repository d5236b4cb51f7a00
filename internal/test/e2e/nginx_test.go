//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

const nginxDefaults = "location / { grpc_pass 127.0.0.1:7400; }"

// behindNginx starts a node behind nginx, and returns a client that knows only the proxy's address.
func behindNginx(t *testing.T, directives string, o client.Options) *client.Client {
	if _, err := exec.LookPath("nginx"); err != nil {
		t.Skip("nginx is not installed")
	}
	dir, address := t.TempDir(), freeAddresses(t, 1)[0]
	c := layOut(t, 1, "--advertise", address)
	config := fmt.Appendf(nil, `daemon off; master_process off; pid pid; error_log stderr; events {}
http {
	access_log off;
	client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
	server { listen %s http2; %s }
}`, address, strings.ReplaceAll(directives, "127.0.0.1:7400", c.Nodes[0].Address))
	if err := os.WriteFile(filepath.Join(dir, "config"), config, 0o600); err != nil {
		t.Fatal(err)
	}
	nginx := &localcluster.Process{
		LogPath: filepath.Join(dir, "log"),
		Command: func() (string, []string) { return "nginx", []string{"-e", "stderr", "-p", dir, "-c", "config"} },
	}
	if err := nginx.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		nginx.Kill()
		t.Log(nginx.LogTail(2000))
	})
	poll.Until(t, 20*time.Second, "nginx", func(context.Context) error {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	c.Form()
	c.mustRun("cluster", "finalize") // waits for the feature level
	c.mustRun("topic", "create", "t", "--partitions", "1")
	o.Endpoints = []string{address}
	return c.NewClient(o)
}

// putMegabytes sends several MiB in small concurrent calls.
func putMegabytes(t *testing.T, c *client.Client) {
	var writers sync.WaitGroup
	for writer := range 8 {
		writers.Go(func() {
			for range 50 {
				if _, err := c.KV.Put(t.Context(), fmt.Append(nil, writer), make([]byte, 10_000)); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	writers.Wait()
}

// largeWrites returns the results of several kinds of write that exceed nginx's default limit.
func largeWrites(ctx context.Context, c *client.Client) []error {
	key, value := []byte("large"), make([]byte, 1200<<10)
	_, put := c.KV.Put(ctx, key, value)
	_, publish := c.Events.Publish(ctx, "t", client.NewEvent{Payload: value})
	_, commit := c.Update(ctx, func(tx *client.Tx) error { return tx.Put(key, value) })
	return []error{put, publish, commit}
}

func TestNginxRecipeOfTheManual(t *testing.T) {
	t.Parallel()
	manual, err := os.ReadFile("../../../docs/operating/security.md")
	if err != nil {
		t.Fatal(err)
	}
	recipe := regexp.MustCompile("```nginx\n([^`]*grpc_pass[^`]*)```").FindSubmatch(manual)[1]
	c := behindNginx(t, string(recipe), client.Options{RetryFor: -1})
	putMegabytes(t, c)
	if err := errors.Join(largeWrites(t.Context(), c)...); err != nil {
		t.Error(err)
	}
}

func TestNginxDefaultsFailOnlyLargeCalls(t *testing.T) {
	t.Parallel()
	c := behindNginx(t, nginxDefaults, client.Options{RetryFor: -1})
	putMegabytes(t, c)
	for i, err := range largeWrites(t.Context(), c) {
		e, ok := errors.AsType[*client.Error](err)
		if !ok || e.Reason != client.ReasonTooLarge || !strings.Contains(e.Remedy, "client_max_body_size") {
			t.Errorf("write %d: got %v", i, err)
		}
	}
}

func TestNginxDefaultsDoNotStallSubscription(t *testing.T) {
	t.Parallel()
	c := behindNginx(t, nginxDefaults, client.Options{})
	ctx, stop := context.WithTimeout(t.Context(), 40*time.Second) // less than nginx's timeouts
	var reader sync.WaitGroup
	defer reader.Wait()
	defer stop()
	reader.Go(func() { // Other traffic on the connection must not hide the stall.
		for proctest.Pause(ctx, 50*time.Millisecond) {
			_, _ = c.KV.Get(ctx, []byte("k"))
		}
	})
	events := make([]client.NewEvent, 3000)
	if _, err := c.Events.Publish(ctx, "t", events...); err != nil {
		t.Fatal(err)
	}
	s, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close(ctx)
	for i := range events {
		e, err := s.Next(ctx)
		if err != nil {
			t.Fatalf("event %d: %v", i, err)
		}
		// Long, distinct errors reach the limit much sooner than acks would.
		if err := s.Nack(client.NackOptions{GiveUp: true, Error: fmt.Sprintf("%0500d", i)}, e); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Flush(ctx); err != nil {
		t.Error(err)
	}
}

func TestNginxTimeoutsDoNotEndWatch(t *testing.T) {
	t.Parallel()
	c := behindNginx(t, "grpc_read_timeout 2s; client_body_timeout 1s;"+nginxDefaults, client.Options{})
	ctx, key := poll.Context(t, 30*time.Second), []byte("k")
	reports := 0
	o := client.WatchOptions{Progress: func(uint64) {
		// The first report opens the shared stream too. Both streams time out before the second.
		reports++
		if _, err := c.KV.Get(ctx, key); err != nil {
			t.Error(err)
		}
		if reports == 2 {
			_, _ = c.KV.Put(ctx, key, nil)
		}
	}}
	for _, err := range c.KV.Watch(ctx, client.From(key), o) {
		if err != nil {
			t.Error(err)
		}
		break
	}
}
