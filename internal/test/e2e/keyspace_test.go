//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestKeyspaceSplitsAsItGrows writes to a keyspace until it has split automatically into 16 ranges.
// The splits must cause no client errors and lose no writes, and every concurrent scan must be
// exact. Deleting the keyspace must free its disk space.
func TestKeyspaceSplitsAsItGrows(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	const ranges = 16
	c := start(t, 3)
	if a := c.cli("keyspace", "create", "big", "--split-size", "8MiB"); a.code != 0 {
		t.Fatal(a.err)
	}
	l := newKeyLoad()
	l.patience = patient
	ctx, stop := context.WithCancel(poll.Context(t, 4*time.Minute))
	defer stop()
	var workers sync.WaitGroup
	for i := range 2 {
		workers.Go(func() { l.work(ctx, proctest.Almanac{KV: c.NewClient(client.Options{}).WithKeyspace("big")}, i) })
	}
	const writers = 2
	var written [writers]atomic.Int64 // each writer's keys up to here were acknowledged
	key := func(writer, n int) []byte { return fmt.Appendf(nil, "large/%d/%06d", writer, n) }
	value := func(writer, n int) []byte {
		b := make([]byte, 32<<10)
		rand.NewChaCha8([32]byte{byte(writer), byte(n), byte(n >> 8), byte(n >> 16)}).Read(b)
		return b
	}
	kv := c.NewClient(client.Options{}).WithKeyspace("big")
	full := make(chan struct{}) // closed when the keyspace has enough ranges
	for w := range writers {
		workers.Go(func() {
			for n := 0; ; n++ {
				select {
				case <-full:
					return
				case <-ctx.Done():
					return
				default:
				}
				if n == 3000 { // enough for twice as many ranges
					return
				}
				if _, err := kv.Put(ctx, key(w, n), value(w, n)); err != nil && ctx.Err() == nil {
					t.Errorf("put %d: %v", n, err)
				}
				written[w].Store(int64(n + 1))
			}
		})
	}
	scan := func() {
		t.Helper()
		for w := range writers {
			least := int(written[w].Load())
			got, err := kv.Range(ctx, client.Prefix(fmt.Appendf(nil, "large/%d/", w)),
				client.RangeOptions{KeysOnly: true})
			if err != nil {
				t.Fatal(err)
			}
			if len(got.KVs) < least || int(got.Count) != len(got.KVs) {
				t.Fatalf("a scan finds %d of %d keys, and counts %d", len(got.KVs), least, got.Count)
			}
			for n := range got.KVs {
				if !bytes.Equal(got.KVs[n].Key, key(w, n)) {
					t.Fatalf("a scan has %q at place %d", got.KVs[n].Key, n)
				}
			}
		}
	}
	began, again := time.Now(), time.NewTicker(500*time.Millisecond)
	defer again.Stop()
	for have := 0; have < ranges; <-again.C {
		scan()
		k, err := c.Client.Keyspaces.Describe(ctx, "big")
		if err != nil {
			t.Fatal(err)
		}
		if int(k.GetRanges()) != have {
			have = int(k.GetRanges())
			t.Logf("%d ranges with %d MiB after %v",
				have, k.GetBytes()>>20, time.Since(began).Round(100*time.Millisecond))
		}
	}
	close(full)
	scan()
	stop()
	workers.Wait()
	t.Logf("%d operations, %d of unknown outcome, %d failed: %v",
		l.done.Load(), l.unsure.Load(), l.failed.Load(), l.reasons)
	if l.unsure.Load()+l.failed.Load() > 0 {
		t.Error("clients noticed the splits")
	}
	judgeKeys(t, l)
	ctx = poll.Context(t, 2*time.Minute)
	for w := range writers {
		for n := 0; n < int(written[w].Load()); n += 37 {
			if got, err := kv.Get(ctx, key(w, n)); err != nil || got == nil || !bytes.Equal(got.Value, value(w, n)) {
				t.Fatalf("%s is lost or wrong: %v", key(w, n), err)
			}
		}
	}
	c.borders("big", ranges)

	used := func() uint64 {
		s, err := c.Client.Cluster.Status(ctx)
		if err != nil {
			t.Fatal(err)
		}
		return s.GetNode().GetDiskBytes()
	}
	before := used()
	if a := c.cli("keyspace", "delete", "big", "--yes"); a.code != 0 {
		t.Fatal(a.err)
	}
	for used() > before/2 {
		<-again.C
	}
	t.Logf("%d MiB on disk, %d MiB without the keyspace", before>>20, used()>>20)
}

// borders checks that the ranges of a keyspace follow one another, from its start to its end.
func (c *cluster) borders(keyspace string, least int) {
	c.t.Helper()
	list, err := c.Client.Cluster.Ranges(c.t.Context(), keyspace, "")
	if err != nil || len(list) < least {
		c.t.Fatalf("%d ranges: %v", len(list), err)
	}
	for i, r := range list {
		next := []byte(nil)
		if i+1 < len(list) {
			next = list[i+1].GetStart()
		}
		if i == 0 && len(r.GetStart()) > 0 || !bytes.Equal(r.GetEnd(), next) {
			c.t.Errorf("range %d is from %q to %q, and the next starts at %q",
				r.GetRangeId(), r.GetStart(), r.GetEnd(), next)
		}
	}
}

// TestPolicyChangesReplicationFactor raises and lowers the replication factor of a keyspace and of
// a topic.
func TestPolicyChangesReplicationFactor(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx := poll.Context(t, 2*time.Minute)
	for _, args := range [][]string{
		{"keyspace", "create", "k", "--replicas", "1", "--ranges", "4"}, {"topic", "create", "t", "--replicas", "1"},
	} {
		if a := c.cli(args...); a.code != 0 {
			t.Fatal(a.err)
		}
	}
	kv := c.Client.WithKeyspace("k")
	for i, want := range []int{3, 1, 3} {
		if _, err := kv.Put(ctx, fmt.Appendf(nil, "k%d", i), []byte("v")); err != nil {
			t.Fatal(err)
		}
		for _, what := range []string{"keyspace", "topic"} {
			if a := c.cli(what, "alter", what[:1], "--replicas", fmt.Sprint(want)); a.code != 0 {
				t.Fatal(a.err)
			}
		}
		poll.Until(t, time.Minute, fmt.Sprint(want, " replicas of each range"), func(ctx context.Context) string {
			ranges, err := c.Client.Cluster.Ranges(ctx, "k", "t")
			if err != nil || slices.ContainsFunc(ranges, func(r *almanacv1.RangeInfo) bool {
				return len(r.GetReplicas()) != want || len(r.GetLearners()) > 0 || r.GetLeader() == 0
			}) {
				return fmt.Sprint(ranges, err)
			}
			return ""
		})
		if got, err := kv.Range(ctx, client.Prefix(nil), client.RangeOptions{}); err != nil || len(got.KVs) != i+1 {
			t.Errorf("with %d replicas there are %d keys, not %d: %v", want, len(got.KVs), i+1, err)
		}
	}
}
