//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// chained is the name of a keyspace that replicates by a chain.
const chained = "chained"

// These are the places of nodes in the chain, in their order.
const (
	head   role = "the head of the chain"
	middle role = "the middle of the chain"
	tail   role = "the tail of the chain"
)

var places = []role{head, middle, tail}

// member waits until all replicas of the chain serve, and returns the node at a place.
func (c *chaos) member(place int) (n *localcluster.Node) {
	c.t.Helper()
	poll.Until(c.t, recovery, "a whole chain", func(ctx context.Context) string {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		list, err := c.Client.Cluster.Chains(ctx, 0, chained, "")
		if err != nil || len(list) != 1 || list[0].GetState() != "serving" {
			return fmt.Sprintf("%v, %v", list, err)
		}
		nodes, err := c.Client.Cluster.Nodes(ctx)
		if err != nil {
			return err.Error()
		}
		for _, m := range nodes {
			if m.GetNodeId() == list[0].GetMembers()[place].GetNodeId() {
				n = c.At(m.GetAddress())
			}
		}
		return missing(n != nil, "a member is no node")
	})
	return n
}

// chainDeck returns strokes against members of the chain, one of each kind first. Freezes and cuts
// last longer than a lease; in long runs some are shorter and some much longer.
func chainDeck(r *rand.Rand, long bool) []stroke {
	least, most := 4*time.Second, 8*time.Second
	if long {
		least, most = time.Second, 30*time.Second
	}
	lasting := func() time.Duration {
		return (least + time.Duration(r.Int64N(int64(most-least)))).Truncate(100 * time.Millisecond)
	}
	var first, rest []stroke
	for i, at := range r.Perm(len(places)) {
		who, next := places[at], places[(at+1)%len(places)]
		cuts := []stroke{
			linkCut(who, next, false, lasting()), linkCut(next, who, false, lasting()),
			linkCut(who, next, true, lasting()),
		}
		r.Shuffle(len(cuts), func(i, j int) { cuts[i], cuts[j] = cuts[j], cuts[i] })
		list := &rest
		if i == 0 {
			list = &first
		}
		*list = append(*list, kill(who, time.Second), freeze(who, lasting()), cuts[0])
		rest = append(rest, kill(who, lasting()), cuts[1], cuts[2])
	}
	first = append(first, killAll(), cutFromPlacement(100, 100, lasting()))
	rest = append(rest, cutFromPlacement(100, 0, lasting()), cutFromPlacement(0, 100, lasting()))
	for _, part := range [][]stroke{first, rest} {
		r.Shuffle(len(part), func(i, j int) { part[i], part[j] = part[j], part[i] })
	}
	return slices.Concat(first, rest)
}

// linkCut cuts the link from one member to another, and the way back too if both is set.
func linkCut(from, to role, both bool, lasting time.Duration) stroke {
	text, back := fmt.Sprintf("%s does not reach %s for %v", from, to, lasting), 0
	if both {
		text, back = fmt.Sprintf("%s and %s do not reach each other for %v", from, to, lasting), 100
	}
	return stroke{"link cut", text, func(c *chaos) (string, error) {
		a, b := c.victim(from).Index, c.victim(to).Index
		return c.spoil(map[link]int{{a, b}: 100, {b, a}: back}, lasting)
	}}
}

// cutFromPlacement drops so many percent of what a member sends to the leader of the system range
// and of what it gets from there, and nothing between other nodes.
func cutFromPlacement(out, in int, lasting time.Duration) stroke {
	text := fmt.Sprintf("a member of the chain loses %d %% to placement and %d %% from there for %v", out, in, lasting)
	return stroke{"placement cut", text, func(c *chaos) (string, error) {
		leader := c.Leader(base.SystemRange)
		n := c.member(0)
		if n == leader {
			n = c.member(1)
		}
		return c.spoil(map[link]int{{n.Index, leader.Index}: out, {leader.Index, n.Index}: in}, lasting)
	}}
}

// TestChain checks invariants 1, 2 and 9 on a chain-replicated keyspace, under faults that target
// replicas by their position in the chain. Each node has two clients that connect only to it: one
// reads and writes, and the other only reads.
func TestChain(t *testing.T) {
	c := newChaos(t, *nodes)
	t.Logf("seed %d, %d nodes; the same schedule again: ALMANAC_CHAOS=1 go test -tags e2e ./internal/test/chaos -run "+
		"'TestChain$' -v -timeout 0 -seed %d -nodes %d -duration %v",
		*seed, *nodes, *seed, *nodes, *duration)
	if _, err := c.Client.Keyspaces.Create(poll.Context(t, 20*time.Second),
		&almanacv1.KeyspacesCreateRequest{Name: chained, Protocol: "chain", IfNotExists: true}); err != nil {
		t.Fatal(err)
	}
	store := func(endpoints ...string) proctest.Store {
		return proctest.Almanac{KV: c.NewClient(client.Options{Endpoints: endpoints}).WithKeyspace(chained)}
	}
	for i, n := range c.Nodes {
		c.alone[i] = store(n.Address)
	}
	c.work(newKeyLoad("chain"))
	working, stopWork := context.WithCancel(t.Context())
	var work sync.WaitGroup
	all := strings.Split(c.Endpoints(), ",")
	for i, endpoints := range append([][]string{all}, each(all)...) {
		s := store(endpoints...)
		work.Go(func() { c.keys.work(working, s, i) })
	}
	for i, n := range c.Nodes {
		s := store(n.Address)
		work.Go(func() { c.keys.read(working, s, 100+i) })
	}
	stop := func() { stopWork(); work.Wait() }
	t.Cleanup(stop)
	began := time.Now()
	c.healed("before any fault")
	c.sufferFor(*duration/2, func() []stroke { return chainDeck(c.rng, *duration > 5*time.Minute) })
	took := time.Since(began)
	stop()
	c.judge(took)
}
