package node

import (
	"context"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// directoryContents returns the contents of all files below a directory, by path.
func directoryContents(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := make(map[string]string)
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		files[path] = string(content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// stopWithOlderFormat forms a cluster with one key, stops it, and marks its data as that of 0.4.0.
func stopWithOlderFormat(t *testing.T) []Options {
	t.Helper()
	options, nodes := three(t)
	put(t, connect(t, nodes...), "k", "v")
	for i, n := range nodes {
		stop(n)
		format := filepath.Join(options[i].DataDir, "FORMAT")
		if err := os.WriteFile(format, []byte("almanac data directory, format 14\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return options
}

func TestMemberWithOlderDataChangesNothingWithoutAMajority(t *testing.T) {
	t.Parallel()
	options := stopWithOlderFormat(t)
	before := directoryContents(t, options[0].DataDir)
	first := start(t, options[0])
	_, err := connect(t, first).Cluster.Status(poll.Context(t, 2*time.Second))
	if err == nil || !strings.Contains(err.Error(), "waits for a majority") {
		t.Errorf("a client gets %v", err)
	}
	if _, body, _ := ask(t.Context(), first, http.MethodGet, "/readyz"); !strings.Contains(body, "waits for a majority") {
		t.Errorf("/readyz says %q", body)
	}
	stop(first)
	if !maps.Equal(before, directoryContents(t, options[0].DataDir)) {
		t.Error("the node has changed its data directory")
	}

	majority := startAll(t, options[:2])
	members(t, majority)
	wantValue(t, connect(t, majority...), "k", "v")
	last := start(t, options[2])
	wantValue(t, connect(t, last), "k", "v")
	if !last.stores.converted() {
		t.Error("the last node serves with its old format")
	}
}

// All addresses have changed, and the first node has no --join, so it can only be found.
func TestMemberWithOlderDataAsksTheNodesThatAskIt(t *testing.T) {
	t.Parallel()
	options := stopWithOlderFormat(t)
	moved := freeAddresses(t, 3)
	for i := range options {
		options[i].Peer = moved[i]
		options[i].Join = moved[:1]
	}
	options[0].Join = nil
	nodes := startAll(t, options)
	members(t, nodes)
	wantValue(t, connect(t, nodes[0]), "k", "v")
}

// Only the log store shows that such a node has peers.
func TestMemberWithOlderDataWaitsWithoutItsIdentityFile(t *testing.T) {
	t.Parallel()
	options := stopWithOlderFormat(t)
	if err := os.Remove(filepath.Join(options[0].DataDir, "IDENTITY")); err != nil {
		t.Fatal(err)
	}
	first := start(t, options[0])
	if memberOf(first) != nil || first.stores.converted() {
		t.Fatal("the node has started without a majority")
	}
	second := start(t, options[1])
	wantValue(t, connect(t, first, second), "k", "v")
}

func TestCheckClusterLevel(t *testing.T) {
	for level, want := range map[uint32]fault.Kind{
		0: 0, command.MinLevel - 1: fault.Invalid, command.MinLevel: 0, command.Level: 0,
		command.Level + 1: fault.Unimplemented,
	} {
		err := checkClusterLevel(level)
		if want == 0 && err != nil {
			t.Errorf("level %d: %v", level, err)
		}
		if want != 0 {
			wantFault(t, err, want)
		}
	}
}

// A node without replicas learns the level only from a heartbeat response, which needs the system
// range. It must not take the cluster for an old one meanwhile.
func TestStartedNodeServesTransactionsBeforeItsFirstHeartbeat(t *testing.T) {
	t.Parallel()
	options := joined(t, 2)
	options[0].Join = nil
	holder := start(t, options[0])
	c, ctx := connect(t, holder), poll.Context(t, time.Minute)
	if _, err := c.Events.CreateTopic(ctx, "jobs", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	gateway := start(t, options[1])
	put(t, connect(t, gateway), "k", "v")
	stop(gateway)
	stop(holder)

	gateway = start(t, options[1])
	if level := memberOf(gateway).store.Level(); level < command.MinLevel {
		t.Errorf("the node assumes level %d", level)
	}
	c = connect(t, gateway)
	committed := make(chan error, 1)
	go func() { committed <- putAndPublish(ctx, c) }()
	start(t, options[0])
	if err := <-committed; err != nil {
		t.Error(err)
	}
}

func putAndPublish(ctx context.Context, c *client.Client) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		tx.Put([]byte("order"), []byte("open"))
		return tx.Publish("jobs", client.NewEvent{})
	})
	return err
}
