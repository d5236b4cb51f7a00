package diagnosis

import (
	"context"
	"fmt"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Verification is one node's response to a request to verify its files.
type Verification struct {
	wire.Verification
	Err error
}

// VerifyNodes sends the request with the given ID to some nodes, and returns their progress.
func VerifyNodes(ctx context.Context, via Node, nodes []base.NodeID, id uint64) map[base.NodeID]*Verification {
	results := make(map[base.NodeID]*Verification, len(nodes))
	var wg sync.WaitGroup
	for _, node := range nodes {
		v := &Verification{}
		results[node] = v
		wg.Go(func() { v.Verification, v.Err = via.Verify(ctx, node, id) })
	}
	wg.Wait()
	return results
}

// Verify makes all nodes verify their files. It needs no quorum, because damage may have cost it.
func (s *Inspector) Verify(ctx context.Context, id uint64) (*almanacv1.VerifyResponse, error) {
	var nodes []base.NodeID
	own := s.Node.Status()
	for _, n := range own.Nodes {
		if n.Peer != "" { // otherwise another node has replaced it
			nodes = append(nodes, n.Node)
		}
	}
	response, results := &almanacv1.VerifyResponse{}, VerifyNodes(ctx, s.Node, nodes, id)
	for _, node := range nodes {
		v := results[node]
		n := &almanacv1.NodeVerification{
			NodeId: uint64(node), Done: v.Done, VerifiedBytes: v.Bytes, TotalBytes: v.Total,
		}
		if v.Err != nil {
			n.Error = v.Err.Error()
		}
		for _, r := range v.Damaged {
			n.DamagedRanges = append(n.DamagedRanges, uint64(r))
		}
		response.Nodes = append(response.Nodes, n)
	}
	return response, nil
}

// DamagedReplicas returns the text of the problem that a node has damaged replicas of some ranges.
func DamagedReplicas(node base.NodeID, of []base.RangeID) string {
	return fmt.Sprintf(
		"%s a damaged replica on node %d; check its disk; if the repair does not finish, that disk lacks space, "+
			"or no other replica is reachable, intact and recent enough",
		enumerate("range", "has", "have", of), node)
}
