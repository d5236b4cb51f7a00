package placement

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestOnlyAClusterOfTwoReportsItsSingleCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t)
		for _, peer := range []string{"b:1", "c:1"} {
			node := &base.NodeDescriptor{Peer: peer, Address: peer, Instance: 1}
			joined, err := p.do(&wire.PlacementRequest{Register: node})
			if err != nil {
				t.Fatal(err)
			}
			reply, err := p.do(&wire.PlacementRequest{Problems: true})
			if err != nil {
				t.Fatal(err)
			}
			reported := len(reply.Problems) == 1 && reply.Problems[0].Advice &&
				strings.Contains(reply.Problems[0].Text, "one copy of its data, which is on node 1;")
			if reported != (joined.Node == 2) {
				t.Errorf("with %d nodes, the problems are %v", joined.Node, reply.Problems)
			}
		}
	})
}

func TestShrunkClusterReportsThatItNeedsBothNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t)
		node := &base.NodeDescriptor{Peer: "b:1", Address: "b:1", Instance: 1}
		if _, err := p.do(&wire.PlacementRequest{Register: node}); err != nil {
			t.Fatal(err)
		}
		advice := in(p, func() []wire.Problem {
			system := p.term.view.Catalogue.Range(base.SystemRange)
			defer func(original base.RangeDescriptor) { *system = original }(*system)
			*system = catalogue.NewRange(system.Range, system.Span, system.Keyspace, 0, []base.NodeID{1, 2, 3})
			return p.term.twoNodeAdvice()
		})
		if len(advice) != 1 || !strings.Contains(advice[0].Text, "stops if either is down") ||
			strings.Contains(advice[0].Text, "one copy of its data") {
			t.Errorf("the advice is %v", advice)
		}
	})
}
