package node

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A compaction discards the history of one keyspace, in all its ranges, up to the given revision.
func TestCompactKeyspace(t *testing.T) {
	c := connect(t, start(t, testOptions(t.TempDir())))
	ctx := poll.Context(t, 20*time.Second)
	if _, err := c.Keyspaces.Create(ctx,
		&almanacv1.KeyspacesCreateRequest{Name: "k", SplitAt: [][]byte{[]byte("m")}}); err != nil {
		t.Fatal(err)
	}
	put := func(keyspace, key, value string) uint64 {
		t.Helper()
		rev, err := c.WithKeyspace(keyspace).Put(ctx, []byte(key), []byte(value))
		if err != nil {
			t.Fatal(err)
		}
		return rev
	}
	get := func(keyspace, key string, at uint64) (string, client.Reason) {
		kv, err := c.WithKeyspace(keyspace).Get(ctx, []byte(key), client.At(at))
		if err != nil {
			return "", client.ReasonOf(err)
		}
		return string(kv.Value), ""
	}
	other := put("default", "a", "0")
	put("k", "a", "1")
	first := put("k", "z", "1")
	put("k", "a", "2")
	second := put("k", "z", "2")
	put("k", "a", "3")
	if at, err := c.Keyspaces.Compact(ctx, "k", second); err != nil || at != second {
		t.Fatalf("compacted at %d, not %d: %v", at, second, err)
	}
	for _, key := range []string{"a", "z"} { // one in each range
		if _, why := get("k", key, first); why != "compacted" {
			t.Errorf("%s below the horizon: %q", key, why)
		}
		if value, why := get("k", key, second); value != "2" {
			t.Errorf("%s at the horizon: %q %s", key, value, why)
		}
	}
	if value, why := get("default", "a", other); value != "0" {
		t.Errorf("another keyspace lost its history: %s", why)
	}
	for _, x := range []struct {
		keyspace string
		at       uint64
		want     client.Reason
	}{
		{"k", first, "compacted"}, {"k", second, "compacted"}, {"k", 5, "compacted"}, {"none", 0, "not_found"},
		{"system", 0, "invalid_argument"},
		{"k", uint64(base.TimestampAt(time.Now().Add(time.Hour).UnixMilli())), "future_revision"},
		{"k", 1<<64 - 1, "future_revision"},
	} {
		if _, err := c.Keyspaces.Compact(ctx, x.keyspace, x.at); client.ReasonOf(err) != x.want {
			t.Errorf("%s at %d: %v, not %s", x.keyspace, x.at, err, x.want)
		}
	}
	now, err := c.Keyspaces.Compact(ctx, "k", 0)
	if _, why := get("k", "a", second); now <= second || why != "compacted" {
		t.Errorf("compacted at %d: %v, %s", now, err, why)
	}
	if value, why := get("k", "a", now); value != "3" {
		t.Errorf("the newest value: %q %s", value, why)
	}
}

// By default, a keyspace discards overwritten versions after a day. It keeps all history that its
// policy guarantees, and the keyspace of etcd clients keeps everything.
func TestHistoryPolicy(t *testing.T) {
	t.Parallel()
	c := connect(t, start(t, testOptions(t.TempDir())))
	ctx := poll.Context(t, 20*time.Second)
	kept := map[string]int64{"auto": -1, "hour": 3_600_000, "forever": 0}
	for name, ms := range kept {
		r := &almanacv1.KeyspacesCreateRequest{Name: name}
		if name != "auto" {
			r.HistoryMs = &ms
		}
		if made, err := c.Keyspaces.Create(ctx, r); err != nil || made.GetKeyspace().GetHistoryMs() != ms {
			t.Fatalf("%s: %v, %v", name, made, err)
		}
	}
	kept["default"] = 0
	first := make(map[string]uint64)
	for name := range kept {
		for i := range 6 {
			rev, err := c.WithKeyspace(name).Put(ctx, []byte("a"), bytes.Repeat([]byte{byte(i)}, 300<<10))
			if err != nil {
				t.Fatal(err)
			}
			first[name] = cmp.Or(first[name], rev)
		}
	}
	ago := func(keyspace string, d time.Duration) client.Reason {
		at := base.TimestampAt(time.Now().Add(-d).UnixMilli())
		_, err := c.WithKeyspace(keyspace).Get(ctx, []byte("a"), client.At(uint64(at)))
		return client.ReasonOf(err)
	}
	const day = 24 * time.Hour
	poll.Until(t, 20*time.Second, "two horizons", func(context.Context) error {
		if auto, hour := ago("auto", day+time.Hour), ago("hour", 2*time.Hour); auto != "compacted" ||
			hour != "compacted" {
			return fmt.Errorf("%q and %q", auto, hour)
		}
		return nil
	})
	for _, x := range []struct {
		keyspace string
		ago      time.Duration
	}{{"auto", day - time.Minute}, {"hour", 59 * time.Minute}, {"forever", 1000 * day}, {"default", 1000 * day}} {
		if why := ago(x.keyspace, x.ago); why != "" {
			t.Errorf("%s does not have its history of %v ago: %s", x.keyspace, x.ago, why)
		}
		if kv, err := c.WithKeyspace(x.keyspace).Get(ctx, []byte("a"), client.At(first[x.keyspace])); err != nil ||
			len(kv.Value) != 300<<10 {
			t.Errorf("%s lost a version: %v", x.keyspace, err)
		}
	}
	poll.Until(t, 20*time.Second, "the size of old versions", func(ctx context.Context) error { // which heartbeats tell
		list, err := c.Keyspaces.List(ctx)
		for _, k := range list {
			if want, ours := kept[k.GetName()]; ours && (k.GetHistoryMs() != want || k.GetOldBytes() < 5*300<<10) {
				return fmt.Errorf("%v", k)
			}
		}
		if err != nil {
			return err
		}
		ranges, err := c.Cluster.Ranges(ctx, "auto", "")
		if err == nil && (len(ranges) != 1 || ranges[0].GetOldBytes() < 5*300<<10) {
			err = fmt.Errorf("%v", ranges)
		}
		return err
	})
	for _, ms := range []int64{599_999, 1, -2, 1 << 62, -1 << 63} {
		if _, err := c.Keyspaces.Alter(ctx, &almanacv1.KeyspacesAlterRequest{Name: "auto",
			HistoryMs: &ms}); client.ReasonOf(err) != client.ReasonInvalid {
			t.Errorf("a history of %d ms: %v", ms, err)
		}
	}
	if k, err := c.Keyspaces.Alter(ctx, &almanacv1.KeyspacesAlterRequest{
		Name: "default", HistoryMs: new(int64(600_000)),
	}); err != nil || k.GetHistoryMs() != 600_000 {
		t.Errorf("%v, %v", k, err)
	}
	poll.Until(t, 20*time.Second, "a horizon of the default keyspace", func(context.Context) error {
		if why := ago("default", time.Hour); why != "compacted" {
			return fmt.Errorf("%q", why)
		}
		return nil
	})
}
