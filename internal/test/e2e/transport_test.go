//go:build e2e

package e2e

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestPeerTransports runs a cluster in which each node sends over a different transport protocol.
// It kills and restarts the nodes one at a time, and uses large values that span many frames.
func TestPeerTransports(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := layOut(t, 3)
	carriers := []string{"tcp", "grpc", "http"}
	for i, n := range c.Nodes {
		with(n, "--peer-transport", carriers[i])
	}
	c.Form()
	large := strings.Repeat("0123456789abcdef", 3<<16) // 3 MiB
	check := func(key string) {
		t.Helper()
		for _, n := range c.Nodes {
			own := key + "/" + n.Address
			if a := run(t, time.Minute, large, binary, "kv", "put", own, "-", "--request-timeout", "2m", "--endpoints",
				n.Address); a.code != 0 {
				t.Fatalf("node %d: %s", n.Index, a.err)
			}
			for _, other := range c.Nodes {
				if a := run(t, time.Minute, "", binary, "kv", "get", own, "--value-only", "--request-timeout", "2m",
					"--endpoints", other.Address); strings.TrimSpace(a.out) != large {
					t.Fatalf("node %d returns %d bytes of what node %d wrote: %s",
						other.Index, len(a.out), n.Index, a.err)
				}
			}
		}
	}
	check("first")
	for _, n := range c.Nodes {
		c.Kill(n, "it comes back")
		c.Restart(n)
		c.Healthy(3)
		check("after " + n.Address)
	}
	for i, n := range c.Nodes {
		log, err := os.ReadFile(n.LogPath)
		if err != nil {
			t.Fatal(err)
		}
		if got := strings.Count(string(log), " over="); got == 0 ||
			got != strings.Count(string(log), " over="+carriers[i]) {
			t.Errorf("node %d does not send everything over %s", n.Index, carriers[i])
		}
	}
}
