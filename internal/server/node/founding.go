package node

import (
	"context"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/grpcapi"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
)

// found forms a single-node cluster, and starts the node as its member.
func (n *Node) found(ctx context.Context) error {
	if err := n.self.FormAlone(); err != nil {
		return err
	}
	return n.serve(ctx)
}

// listen starts a new node without --join. The node joins a cluster that calls it, and otherwise
// forms its own. Early requests wait for that decision: those on the client port in the socket's
// backlog, and those on the HTTP port in their handler.
func (n *Node) listen(ctx context.Context) {
	n.admin.SetWaiting(fault.New(fault.Unavailable, "this new node is checking whether a cluster expects it").
		WithRemedy("wait a few seconds"))
	decided := make(chan struct{})
	if n.opts.HTTPAPI {
		n.admin.HoldAPI(decided)
	}
	n.startLater(ctx, func(ctx context.Context) error {
		joins, err := n.foundUnlessCalled(ctx)
		close(decided)
		if !joins {
			return err
		}
		if err := n.bootstrapper.JoinCallers(ctx); err != nil {
			return err
		}
		return n.serve(ctx)
	})
}

// foundUnlessCalled returns once the node serves its ports, either as the member of a new cluster,
// or as a node that joins its callers.
func (n *Node) foundUnlessCalled(ctx context.Context) (joins bool, err error) {
	peer := grpc.NewServer(peerServerOptions(n.Address())...)
	callers := n.bootstrapper.RegisterListening(peer, fault.New(fault.Unavailable, "node %s is still starting",
		n.PeerAddress()))
	listener := n.ports.Peer.PeerListener(callers.Serve)
	n.serveOn(peer, listener)
	if n.bootstrapper.Listen(ctx) {
		reason := fault.New(fault.Unavailable, "this node has an empty directory, and joins the cluster that calls it").
			WithRemedy("use another node; if this one does not join, see its log; " + bootstrap.OtherPortRemedy)
		n.opts.Logger.Warn(reason.Text)
		n.admin.SetWaiting(reason)
		n.rejectClients(grpcapi.NewUnavailable(reason), peer)
		return true, nil
	}
	peer.Stop()
	_ = listener.Close() // The server may not have taken it over yet.
	if ctx.Err() != nil {
		return false, ctx.Err()
	}
	if caller := n.ports.Peer.Mismatch(); caller != "" {
		return false, n.errMismatch(caller)
	}
	return false, n.found(ctx)
}

// errMismatch returns the error with which a node exits that cannot identify its caller. The node
// can neither join that caller's cluster, nor rule out that it belongs to it.
func (n *Node) errMismatch(caller string) error {
	return fault.New(fault.Invalid, "this new node forms no cluster, because a node with other TLS settings calls it "+
		"from %s; it may have lost its data directory", caller).
		WithRemedy("to rejoin, put only the cluster's ca.crt and ca.key into %s and pass that directory as "+
			"--certs, or pass --insecure if the cluster uses no TLS; %s",
			n.opts.certs().Path, bootstrap.OtherPortRemedy)
}
