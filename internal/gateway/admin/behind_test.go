package admin

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A node with a lagging replica stays ready as long as reads through the node succeed.
func TestReadyWithLaggingReplica(t *testing.T) {
	v := replicaOf(7, 2)
	v.Clean, v.Applied.Index, v.Term = new(replica.Clean), 100, 3
	v.Clean.Missed(base.LogMark{Index: 5000, Term: 3})
	c := newCluster(v)
	s := New(Options{})
	s.SetMember(c)
	if code, body := get(t, s, "/readyz"); code != 200 {
		t.Errorf("other nodes serve the reads: %d %s", code, body)
	}
	c.readable = fault.New(fault.Deadline, "range 7 did not answer in time")
	if code, body := get(t, s, "/readyz"); code != 503 || !strings.Contains(body, "far behind (1 of 1)") {
		t.Errorf("nobody serves the reads: %d %s", code, body)
	}
	v.Applied.Index = 5000
	if code, body := get(t, s, "/readyz"); code != 200 {
		t.Errorf("the replica has caught up: %d %s", code, body)
	}
}

func TestReadyWaitsForCatchUpOnlyOnRequest(t *testing.T) {
	c := newCluster(replicaOf(7, 2))
	c.caughtUp = fault.New(fault.Unavailable, "range 7 is behind")
	s := New(Options{})
	s.SetMember(c)
	if code, body := get(t, s, "/readyz"); code != 200 {
		t.Errorf("without the parameter: %d %s", code, body)
	}
	if code, body := get(t, s, "/readyz?caught-up"); code != 503 || !strings.Contains(body, "range 7 is behind") {
		t.Errorf("while the node is behind: %d %s", code, body)
	}
	c.caughtUp = nil
	if code, body := get(t, s, "/readyz?caught-up"); code != 200 {
		t.Errorf("after the node has caught up: %d %s", code, body)
	}
}
