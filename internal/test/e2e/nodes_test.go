//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestNodesLeave drains and removes a node under load, lets another node leave, and then starts a
// node on the data directory of a removed one. Clients must see no error.
func TestNodesLeave(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 5)
	ctx := poll.Context(t, 2*time.Minute)
	if _, err := c.Client.Events.CreateTopic(ctx, eventTopic,
		client.TopicOptions{IfNotExists: true, Partitions: 8}); err != nil {
		t.Fatal(err)
	}
	writing, stop := context.WithCancel(ctx)
	written := make(chan int)
	staying := c.NewClient(client.Options{Endpoints: strings.Split(c.Endpoints(), ",")[2:]})
	go func() {
		n := 0
		for ; writing.Err() == nil; n++ {
			if _, err := staying.KV.Put(ctx, fmt.Appendf(nil, "k%d", n), []byte("v")); err != nil {
				t.Errorf("put %d: %v", n, err)
			}
		}
		written <- n
	}()

	nodes, err := c.Client.Cluster.Nodes(ctx)
	if err != nil {
		t.Fatal(err)
	}
	id := func(index int) string { // ids follow addresses
		i := slices.IndexFunc(nodes, func(n *almanacv1.Node) bool { return n.GetAddress() == c.Nodes[index].Address })
		return strconv.FormatUint(nodes[i].GetNodeId(), 10)
	}
	ended := func(index int, code int) {
		t.Helper()
		poll.Until(t, 20*time.Second, "the process to end", func(context.Context) string {
			if c.Nodes[index].Running() {
				return "it runs"
			}
			return ""
		})
		var exit *exec.ExitError
		if err := c.Nodes[index].ExitError(); code == 0 && err != nil ||
			code != 0 && (!errors.As(err, &exit) || exit.ExitCode() != code) {
			t.Errorf("node %d ended with %v, want exit code %d", index+1, err, code)
		}
	}
	move(t, c)
	if a := c.cli("cluster", "remove", id(0)); a.code != 1 || !strings.Contains(a.err, "cluster drain "+id(0)) {
		t.Errorf("a living node was removed: %+v", a)
	}
	if a := c.cli("cluster", "drain", id(0), "-o", "json"); a.code != 0 ||
		a.out != `{"node_id":`+id(0)+`,"state":"drained","replicas_left":0,"leaders_left":0}`+"\n" {
		t.Fatalf("drain: %+v", a)
	}
	if a := c.cli("cluster", "remove", id(0)); a.code != 0 {
		t.Fatalf("remove: %+v", a)
	}
	ended(0, 0)
	if a := run(t, time.Minute, "", binary, "cluster", "leave", "--endpoints", c.Nodes[1].Address); a.code != 0 {
		t.Fatalf("leave: %+v", a)
	}
	ended(1, 0)
	stop()
	n := <-written
	t.Logf("%d puts meanwhile", n)

	ranges, err := staying.Cluster.Ranges(ctx, "", "")
	if err != nil || slices.ContainsFunc(ranges, func(r *almanacv1.RangeInfo) bool {
		return len(r.GetReplicas()) != 3 || slices.ContainsFunc(r.GetReplicas(), func(n uint64) bool {
			return slices.Contains([]string{id(0), id(1)}, strconv.FormatUint(n, 10))
		})
	}) {
		t.Errorf("ranges are at %v, %v", ranges, err)
	}
	if err := c.Nodes[0].Start(); err != nil {
		t.Fatal(err)
	}
	ended(0, 1)
	if log := c.Nodes[0].LogTail(1000); !strings.Contains(log, "node "+id(0)+" was removed from the cluster") {
		t.Errorf("it does not say why it ends: %s", log)
	}
	if a := c.cli("cluster", "drain", id(2)); a.code != 1 || !strings.Contains(a.err, "needs 1 more live nodes") {
		t.Errorf("a drain without room: %+v", a)
	}
}

// move moves a replica to a node that has none of the range, and has that node lead it.
func move(t *testing.T, c *cluster) {
	t.Helper()
	var r *almanacv1.RangeInfo
	var id, node string
	// placement may be moving one itself
	poll.Until(t, 20*time.Second, "a replica to move", func(ctx context.Context) string {
		ranges, err := c.Client.Cluster.Ranges(ctx, "default", "")
		if err != nil {
			return err.Error()
		}
		to := uint64(1)
		for r = ranges[0]; slices.Contains(r.GetReplicas(), to); {
			to++
		}
		id, node = strconv.FormatUint(r.GetRangeId(), 10), strconv.FormatUint(to, 10)
		if a := c.cli("cluster", "move", id, "--from", strconv.FormatUint(r.GetReplicas()[0], 10), "--to",
			node); a.code != 0 {
			return a.err
		}
		return ""
	})
	if *proctest.Protocol == "chain" {
		order := []string{"cluster", "chain", "reorder", id, node}
		for _, n := range r.GetReplicas()[1:] {
			order = append(order, strconv.FormatUint(n, 10))
		}
		if a := c.cli(order...); a.code != 0 {
			t.Fatalf("reorder: %+v", a)
		}
		return
	}
	if a := c.cli("cluster", "transfer-leader", id, node, "-o", "json"); a.code != 0 ||
		a.out != fmt.Sprintf(`{"range_id":%s,"leader":%s}`+"\n", id, node) {
		t.Fatalf("transfer: %+v", a)
	}
}

// Every node caches the route to a range. The only node of that route then leaves the cluster, so it
// cannot redirect their next requests. HTTP makes each node route its own request.
func TestNodesFindARangeWhoseOldNodesHaveLeft(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 4)
	ctx := poll.Context(t, 2*time.Minute)
	keyspace := &almanacv1.KeyspacesCreateRequest{Name: "single", Replicas: 1}
	if _, err := c.Client.Keyspaces.Create(ctx, keyspace); err != nil {
		t.Fatal(err)
	}
	putThrough := func(nodes []*localcluster.Node) {
		t.Helper()
		for _, n := range nodes {
			url := "http://" + n.HTTP + "/v1/kv/single/k"
			request, _ := http.NewRequestWithContext(ctx, http.MethodPut, url, strings.NewReader("v"))
			request.Close = true
			response, err := http.DefaultClient.Do(request)
			if err != nil {
				t.Fatal(err)
			}
			_ = response.Body.Close()
			if response.StatusCode != http.StatusNoContent {
				t.Errorf("a put through %s ended with %s", n.HTTP, response.Status)
			}
		}
	}
	putThrough(c.Nodes)

	ranges, err := c.Client.Cluster.Ranges(ctx, "single", "")
	if err != nil {
		t.Fatal(err)
	}
	owner := c.Leader(base.RangeID(ranges[0].GetRangeId()))
	if a := run(t, time.Minute, "", binary, "cluster", "leave", "--endpoints", owner.Address); a.code != 0 {
		t.Fatalf("leave: %+v", a)
	}
	poll.Until(t, 20*time.Second, "the process to end", func(context.Context) string {
		if owner.Running() {
			return "it runs"
		}
		return ""
	})
	putThrough(slices.DeleteFunc(slices.Clone(c.Nodes), func(n *localcluster.Node) bool { return n == owner }))
}
