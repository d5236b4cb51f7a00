package grpcapi

import (
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// A range that is requested by key comes with an explanation of its placement.
func TestRangesExplainPlacement(t *testing.T) {
	r := threeNodes()
	for i := range r.reports {
		r.reports[i].Locality = base.Locality("zone=" + string(rune('a'+i)))
	}
	r.reports[2].Locality = ""
	r.operators = []wire.Operator{
		{Operator: allocator.Operator{Range: 9, Reason: "node 3 is gone"}},
		{Operator: allocator.Operator{Range: 1, Reason: "no reason of this range"}},
	}
	c := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	got, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{Key: []byte("m")})
	if err != nil {
		t.Fatal(err)
	}
	want := "its policy wants 3 replicas; it is on node 1 in zone=b, node 2 in zone=a, node 3 in an unknown place; " +
		"it splits only on command; its replicas change because node 3 is gone"
	if why := strings.Join(got.Ranges[0].Why, "; "); why != want {
		t.Errorf("got  %s\nwant %s", why, want)
	}
	if all, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{}); err != nil || len(all.Ranges[0].Why) != 0 {
		t.Errorf("a list of ranges says why: %v, %v", all, err)
	}
}
