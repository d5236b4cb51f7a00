package grpcapi

import (
	"slices"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

func TestChains(t *testing.T) {
	r := threeNodes()
	chain := &r.ranges[2] // range 9
	chain.Protocol, chain.ConfigEpoch, chain.Term = base.ProtocolChain, 8, 7
	for i, role := range []base.Role{base.RoleServing, base.RoleJoining, base.RoleOut} {
		chain.Replicas[i].Role = role
	}
	r.reports[1].Heartbeat.Replicas[2] = allocator.Replica{
		Range: 9, Replica: 1, ConfigEpoch: 8, Active: true, Effective: true, Last: 9, Saved: 8, Commit: 7, Applied: 6,
	}
	c := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	for _, req := range []*almanacv1.ChainsRequest{
		{}, {Keyspace: "default"}, {RangeId: 9}, {RangeId: 9, Keyspace: "default"},
	} {
		list, err := c.Chains(testContext(t), req)
		if err != nil || len(list.Chains) != 1 || len(list.Next) > 0 {
			t.Fatalf("%v: %v, %v", req, list, err)
		}
		x := list.Chains[0]
		if x.RangeId != 9 || x.Keyspace != "default" || x.Epoch != 8 || x.Term != 7 || x.Head != 1 ||
			x.Tail != 2 || x.Effective || x.State != allocator.ChainRepairing || x.WaitingFor == "" {
			t.Errorf("%v: %v", req, x)
		}
		head, out := x.Members[0], x.Members[2]
		if head.Position != 1 || head.Role != "serving" || !head.Active || head.Dirty != 3 ||
			head.Saved != 8 || head.Why != "" {
			t.Errorf("the head is %v", head)
		}
		if out.NodeId != 3 || out.ReplicaId != 3 || out.Position != 0 || out.Role != "out" || out.Why == "" {
			t.Errorf("the one that is out is %v", out)
		}
	}
	order := func(id uint64, nodes ...uint64) (*almanacv1.ChangeChainResponse, error) {
		return c.ChangeChain(testContext(t), &almanacv1.ChangeChainRequest{
			RangeId: id, Change: &almanacv1.ChangeChainRequest_Reorder{Reorder: &almanacv1.ChainOrder{NodeIds: nodes}},
		})
	}
	if now, err := order(9, 1, 2); err != nil || now.Chain.RangeId != 9 || r.asked.Chain != 9 {
		t.Errorf("%v, %v", now, err)
	}
	for id, kind := range map[uint64]fault.Kind{9: fault.Invalid, 2: fault.Invalid, 99: fault.NotFound} {
		_, err := order(id, 2, 1)
		wantReason(t, err, kind)
	}
	for _, change := range []*almanacv1.ChangeChainRequest{
		{RangeId: 9}, {RangeId: 9, AcceptDataLoss: true, Change: &almanacv1.ChangeChainRequest_Recover{Recover: 2}},
		{RangeId: 9, AcceptDataLoss: true, Change: &almanacv1.ChangeChainRequest_Discard{Discard: 3}},
	} {
		_, err := c.ChangeChain(testContext(t), change)
		wantReason(t, err, fault.Invalid)
	}
	chain.Replicas[0], chain.Replicas[1] = chain.Replicas[1], chain.Replicas[0]
	if list, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{Keyspace: "default"}); err != nil ||
		!slices.ContainsFunc(list.Ranges, func(x *almanacv1.RangeInfo) bool {
			return x.Protocol == "chain" && slices.Equal(x.Replicas, []uint64{2, 1}) &&
				slices.Equal(x.Learners, []uint64{3})
		}) {
		t.Errorf("ranges do not show the order of the chain: %v, %v", list, err)
	}
	chain.Replicas[2].Role = base.RoleOrphan
	discard := &almanacv1.ChangeChainRequest{
		RangeId: 9, DryRun: true, Change: &almanacv1.ChangeChainRequest_Discard{Discard: 3},
	}
	if now, err := c.ChangeChain(testContext(t), discard); err != nil || now.Loses == "" ||
		now.Chain.Members[2].Role != "orphan" {
		t.Errorf("%v, %v", now, err)
	}
	if other, err := c.Chains(testContext(t), &almanacv1.ChainsRequest{Keyspace: "other"}); err != nil ||
		len(other.Chains) != 0 {
		t.Errorf("%v, %v", other, err)
	}
	r.ranges[1].Protocol, r.ranges[1].Replicas = base.ProtocolChain, chain.Replicas // range 7, of a topic
	if list, err := c.Chains(testContext(t), &almanacv1.ChainsRequest{Topic: "orders"}); err != nil ||
		len(list.Chains) != 1 || list.Chains[0].Topic != "orders" || list.Chains[0].Keyspace != "" {
		t.Errorf("%v, %v", list, err)
	}
	for req, kind := range map[*almanacv1.ChainsRequest]fault.Kind{
		{RangeId: 2}: fault.Invalid, {RangeId: 99}: fault.NotFound, {Keyspace: "x"}: fault.NotFound,
		{Topic: "x"}: fault.NotFound,
	} {
		_, err := c.Chains(testContext(t), req)
		wantReason(t, err, kind)
	}
}
