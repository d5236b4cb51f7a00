package grpcapi

import (
	"context"
	"slices"
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// locked is a node of a cluster with locks. Oracle time is 60 s.
type locked struct {
	node
	locks map[base.NodeID][]wire.Lock
	knows map[string]wire.Part // by anchor
	asked *wire.LocksRequest
}

func (*locked) OracleTime() int64 { return 60_000 }

func (n *locked) Locks(_ context.Context, at base.NodeID, req *wire.LocksRequest) (*wire.Locks, error) {
	if at == 2 {
		return nil, fault.New(fault.Unavailable, "node 2 did not answer in time")
	}
	n.asked = req
	list := slices.DeleteFunc(slices.Clone(n.locks[at]), func(l wire.Lock) bool { return l.At >= req.Before })
	return &wire.Locks{List: list, Total: uint64(len(list))}, nil
}

func (n *locked) Parts(_ context.Context, at base.NodeID, req *wire.PartsRequest) (*wire.Parts, error) {
	told := &wire.Parts{List: make([]wire.Part, len(req.Parts))}
	for i, p := range req.Parts {
		told.List[i] = n.knows[string(p.Anchor)]
	}
	return told, nil
}

func lockOf(key, primary string, random uint64, atMS int64) wire.Lock {
	h := base.Holder{
		Attempt: base.Attempt{Random: random}, Primary: logical(primary), At: base.TimestampAt(atMS), Key: logical(key),
	}
	return wire.Lock{Range: 9, Kind: wire.KeyLock, Holder: h}
}

// Locks are listed with their transaction's state at the primary range. Old locks also list the
// ranges that block their resolution.
func TestLocks(t *testing.T) {
	n := &locked{
		locks: map[base.NodeID][]wire.Lock{
			1: {lockOf("x", "a", 7, 25_000), lockOf("y", "c", 8, 59_990), lockOf("z", "b", 9, 20_000)},
		},
		knows: map[string]wire.Part{
			string(logical("a")): {Range: 2, State: twophase.Prepared,
				Parts: []twophase.Part{{First: logical("a")}, {First: logical("n")}}},
			string(logical("c")): {Range: 2, State: twophase.Committed,
				Parts: []twophase.Part{{First: logical("c")}, {First: logical("n")}}},
		},
	}
	o := with(threeNodes(), Options{Cluster: testCluster, Node: n})
	c := almanacv1.NewClusterClient(dial(t, New(o)))
	got, err := c.Locks(testContext(t), &almanacv1.LocksRequest{Keyspace: "default", RangeId: 9})
	if err != nil || got.Total != 3 || !slices.Equal(got.MissingNodeIds, []uint64{2}) || n.asked.Range != 9 ||
		len(n.asked.Spans) != 1 {
		t.Fatalf("%v, %v; the node was asked for %+v", got, err, n.asked)
	}
	for i, want := range []*almanacv1.Lock{
		{Key: []byte("z"), Id: "0000000000000009", HeldMs: 40_000, PrimaryRangeId: 2, State: "unknown",
			WaitsFor: []uint64{2}},
		{Key: []byte("x"), Id: "0000000000000007", HeldMs: 35_000, PrimaryRangeId: 2, State: "prepared",
			WaitsFor: []uint64{9}},
		{Key: []byte("y"), Id: "0000000000000008", HeldMs: 10, PrimaryRangeId: 2, State: "committed"},
	} {
		want.RangeId, want.Kind, want.Keyspace = 9, "key", "default"
		if l := got.Locks[i]; l.String() != want.String() {
			t.Errorf("got  %v\nwant %v", l, want)
		}
	}
	status, err := c.Status(testContext(t), &almanacv1.StatusRequest{})
	if text := strings.Join(status.GetProblems(), "\n"); err != nil ||
		!strings.Contains(text,
			"range 9 has had keys locked by a transaction for up to 40s, because ranges 2 and 9 do not respond") {
		t.Errorf("%s, %v", text, err)
	}
	n.locks[1] = n.locks[1][1:2]
	if status, err = c.Status(testContext(t), &almanacv1.StatusRequest{}); err != nil ||
		strings.Contains(strings.Join(status.Problems, "\n"), "locked") {
		t.Errorf("a young lock is a problem: %v, %v", status.GetProblems(), err)
	}
	_, err = c.Locks(testContext(t), &almanacv1.LocksRequest{Keyspace: "no such"})
	wantReason(t, err, fault.NotFound)
}
