package node

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A founder that is down when the cluster is formed keeps its node ID. When it starts, it gets new
// replicas in place of those that were never created.
func TestAbsentFounderKeepsItsNodeID(t *testing.T) {
	t.Parallel()
	options := joined(t, 3)
	nodes := startAll(t, options[:2])
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	put(t, connect(t, nodes...), "a", "1")
	ranges, err := memberOf(nodes[0]).router.Ranges(t.Context(), catalogue.RangesSpan(), 0)
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range ranges {
		if r, ok := d.ReplicaOn(3); !ok || len(d.Replicas) != 3 || r.Instance != 0 {
			t.Errorf("range %d is on %+v", d.Range, d.Replicas)
		}
	}
	nodes = append(nodes, start(t, options[2]))
	members(t, nodes)
	if id := nodes[2].self.Identity().Node; id != 3 {
		t.Errorf("it came as node %d", id)
	}
	whole(t, nodes[2])
	poll.Until(t, 20*time.Second, "the first node is not needed", func(context.Context) error {
		if v := memberOf(nodes[1]).store.Replica(base.SystemRange); v == nil || len(v.Descriptor.Replicas) != 3 {
			return errors.New("not yet")
		}
		return nil
	})
	stop(nodes[0])
	put(t, connect(t, nodes[1:]...), "b", "2")
}
