//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestPlacementAcrossZones runs four nodes in three zones; the first two nodes share a zone. Every
// range, including the system range, must end up with a replica in each zone. Policies keep
// replicas and leaders in the required localities, and a policy that the cluster cannot satisfy is
// rejected.
func TestPlacementAcrossZones(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := layOut(t, 4)
	for i, zone := range []string{"a", "a", "b", "c"} {
		with(c.Nodes[i], "--locality", "region=eu,zone="+zone)
	}
	c.Form()
	zone := make(map[uint64]string)
	nodes, err := c.Client.Cluster.Nodes(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		zone[n.GetNodeId()] = strings.TrimPrefix(n.GetLocality(), "region=eu,zone=")
	}
	ranges := func(what, keyspace string, ok func(*almanacv1.RangeInfo) bool) {
		t.Helper()
		poll.Until(t, time.Minute, what, func(ctx context.Context) string {
			ranges, err := c.Client.Cluster.Ranges(ctx, keyspace, "")
			if err != nil || len(ranges) == 0 ||
				slices.ContainsFunc(ranges, func(r *almanacv1.RangeInfo) bool { return !ok(r) }) {
				return fmt.Sprintf("%v, %v", ranges, err)
			}
			return ""
		})
	}
	ranges("each range to be in three zones", "", func(r *almanacv1.RangeInfo) bool {
		in := make(map[string]bool)
		for _, n := range r.GetReplicas() {
			in[zone[n]] = true
		}
		return len(in) == 3 && len(r.GetReplicas()) == 3
	})
	refused := func(want string, args ...string) {
		t.Helper()
		if a := c.cli(args...); a.code != 1 || !strings.Contains(a.err, want) {
			t.Errorf("%v: %+v", args, a)
		}
	}
	refused("cannot place 3 replicas in zone=a: that locality needs 1 more live nodes", "keyspace", "create", "orders",
		"--in", "zone=a")
	refused(`"a" must have the form KEY=VALUE`, "topic", "create", "orders", "--in", "a")
	if a := c.cli("keyspace", "create", "orders", "--replicas", "1", "--in", "zone=b"); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	ranges("the keyspace to be in zone b", "orders", func(r *almanacv1.RangeInfo) bool {
		return len(r.GetReplicas()) == 1 && zone[r.GetReplicas()[0]] == "b"
	})
	if a := c.cli("keyspace", "alter", "orders", "--replicas", "3", "--in", "region=eu", "--leaders-in", "zone=c", "-o",
		"json"); a.code != 0 || !strings.Contains(a.out, `"in":"region=eu","leaders_in":"zone=c"`) {
		t.Fatalf("%+v", a)
	}
	ranges("a leader in zone c", "orders", func(r *almanacv1.RangeInfo) bool {
		return len(r.GetReplicas()) == 3 && zone[r.GetLeader()] == "c"
	})
	if a := c.cli("cluster", "ranges", "k", "--keyspace", "orders"); a.code != 0 ||
		!strings.Contains(a.out, "its policy wants 3 replicas in region=eu, and leaders in zone=c") {
		t.Errorf("%+v", a)
	}
	if a := c.cli("topic", "create", "here", "--replicas", "1", "--in", "zone=c"); a.code != 0 {
		t.Fatalf("%+v", a)
	}
	last := slices.IndexFunc(nodes, func(n *almanacv1.Node) bool { return zone[n.GetNodeId()] == "c" })
	refused("needs 1 more live nodes in zone=c", "cluster", "drain", fmt.Sprint(nodes[last].GetNodeId()))

	moved := c.At(nodes[last].GetAddress())
	c.Kill(moved, "to move it")
	with(moved, "--locality", "region=us,zone=x")
	c.Restart(moved)
	poll.Until(t, 20*time.Second, "the new locality", func(ctx context.Context) string {
		nodes, err := c.Client.Cluster.Nodes(ctx)
		if err != nil || nodes[last].GetLocality() != "region=us,zone=x" {
			return fmt.Sprint(nodes, err)
		}
		return ""
	})
}
