package grpcapi

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// explainPlacement returns sentences that explain the placement of a range: its policy, the
// locations of its replicas, when it splits, and any replica change in progress.
func (s *clusterServer) explainPlacement(ctx context.Context, v *view, d *base.RangeDescriptor) ([]string, error) {
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Operators: true})
	if err != nil {
		return nil, err
	}
	var domains catalogue.Domains
	split := "it splits above the cluster's setting split-size"
	if t, ok := v.topics[d.Topic]; ok {
		domains = t.Domains
	} else {
		k := v.keyspaces[d.Keyspace]
		domains, split = k.Domains, "it splits only on command"
		if k.SplitBytes != 0 {
			split = fmt.Sprintf("it splits above %d MiB", k.SplitBytes>>20)
		}
	}
	policy := fmt.Sprintf("its policy wants %d replicas", v.target(d))
	if domains.In != "" {
		policy += " in " + domains.In
	}
	if domains.LeadersIn != "" {
		policy += ", and leaders in " + domains.LeadersIn
	}
	list := []string{policy, v.describeLocations(d), split}
	for _, o := range reply.Operators {
		if o.Range == d.Range {
			list = append(list, "its replicas change because "+o.Reason)
		}
	}
	return list, nil
}

// describeLocations lists the nodes of a range's replicas with their localities.
func (v *view) describeLocations(d *base.RangeDescriptor) string {
	at := make(map[base.NodeID]base.Locality)
	for _, r := range v.reports {
		at[r.Node.Node] = r.Locality
	}
	var nodes []string
	for _, r := range d.Replicas {
		nodes = append(nodes, fmt.Sprintf("node %d in %s", r.Node, cmp.Or(at[r.Node], "an unknown place")))
	}
	return "it is on " + strings.Join(nodes, ", ")
}
