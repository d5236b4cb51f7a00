//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"strings"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// TestSplitUnderLoad splits ranges manually while clients of both APIs read and write. The splits
// must cause no client errors and lose no writes, and the history of every key must be
// linearizable.
func TestSplitUnderLoad(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	c.unnoticed(func(progress func()) {
		var last struct {
			Range    uint64 `json:"range_id"`
			NewRange uint64 `json:"new_range_id"`
			Start    string `json:"start"`
		}
		for _, key := range []string{"k3", "k7", "kept/1"} {
			a := c.cli("cluster", "split", key, "-o", "json")
			if err := json.Unmarshal([]byte(a.out), &last); err != nil || a.code != 0 || last.Start != key ||
				last.NewRange <= last.Range {
				t.Errorf("splitting at %s: exit %d, %s%s, %v", key, a.code, a.out, a.err, err)
			}
			progress()
		}
		if a := c.cli("cluster", "split", "k3"); a.code == 0 || !strings.Contains(a.err, "already starts at this key") {
			t.Errorf("splitting again: exit %d, %s%s", a.code, a.out, a.err)
		}
		if a := c.cli("topic", "create", "t", "--partitions", "8"); a.code != 0 {
			t.Fatal(a.err)
		}
		if a := c.cli("cluster", "split", "--topic", "t", "--partition", "1", "-o", "json"); a.code != 0 ||
			!strings.Contains(a.out, `"start":"1"`) {
			t.Errorf("splitting a topic: exit %d, %s%s", a.code, a.out, a.err)
		}
	})
}

// unnoticed runs `change` while clients of both APIs read and write, and checks that they notice
// nothing. The function `progress` waits for more of their operations.
func (c *cluster) unnoticed(change func(progress func())) {
	t := c.t
	l := newKeyLoad()
	l.patience = patient
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var workers sync.WaitGroup
	for i := range 4 {
		var s proctest.Store = proctest.Almanac{KV: c.NewClient(client.Options{}).KV}
		if i%2 == 1 {
			s = proctest.Etcd{KV: proctest.NewEtcdClient(t, strings.Split(c.Endpoints(), ",")...)}
		}
		workers.Go(func() { l.work(ctx, s, i) })
	}
	c.progress(l, 200)
	change(func() { c.progress(l, 200) })
	stop()
	workers.Wait()
	t.Logf("%d operations, %d of unknown outcome, %d failed: %v",
		l.done.Load(), l.unsure.Load(), l.failed.Load(), l.reasons)
	if l.unsure.Load()+l.failed.Load() > 0 {
		t.Error("clients noticed the change")
	}
	s := proctest.Almanac{KV: c.NewClient(client.Options{}).KV}
	for key, value := range l.kept {
		if got, _, err := s.Get(poll.Context(t, l.patience), key); err != nil || got != value {
			t.Errorf("%s is %q, acknowledged was %q: %v", key, got, value, err)
		}
	}
	judgeKeys(t, l)
}
