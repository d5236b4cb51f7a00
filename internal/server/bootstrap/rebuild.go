package bootstrap

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// rebuildRequest asks whether a node may discard its stores. It belongs to this service, because a
// node without stores cannot use the transport.
type rebuildRequest struct {
	Cluster base.ClusterID `json:"cluster"`
	Node    base.NodeID    `json:"node"`
	Request uint64         `json:"request"` // the same in each repetition
}

// ConfirmRebuild asks the other nodes whether the cluster can do without the stores of the node
// `id`. It returns the first answer, which is nil or the reason why not.
func ConfirmRebuild(ctx context.Context, dial Dial, id *Identity, request uint64) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	for _, n := range slices.Concat(id.Known, id.Bootstrap.Nodes) {
		if n.Node == id.Node || n.Peer == "" {
			continue
		}
		if rep, err := describe(ctx, dial, n.Peer); err == nil && rep.Cluster == id.Bootstrap.Cluster {
			_, err = call[struct{}](ctx, dial, n.Peer, "ConfirmRebuild",
				&rebuildRequest{id.Bootstrap.Cluster, id.Node, request})
			return err
		}
	}
	return fault.New(fault.Unavailable, "no other node of the cluster responds")
}

func (f *Bootstrapper) confirmRebuild(ctx context.Context, req *rebuildRequest) (*struct{}, error) {
	m := f.member.Load()
	if m == nil || f.self.Identity().Bootstrap.Cluster != req.Cluster {
		return nil, fault.New(fault.Unavailable, "the node at %s does not serve this cluster yet", f.address())
	}
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	return &struct{}{}, m.ConfirmRebuild(ctx, req.Node, req.Request)
}
