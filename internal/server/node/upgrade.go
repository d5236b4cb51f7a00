package node

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/grpcapi"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Every component assumes that the cluster has at least command.MinLevel (K12). A node therefore
// serves only once its data directory has the format of that level, which it gets in one of three
// ways:
//   - A founder of a new cluster converts its directory at once.
//   - A member with older data converts it when a majority runs this release.
//   - A node that has joined later converts it when a heartbeat response reports the level.

// converted reports whether the data directory has the format of command.MinLevel.
func (s *stores) converted() bool { return s.dir.Supports(command.MinLevel) }

// mustAskPeers reports whether a node has older data, and may have peers that still run the release
// of that data.
func (s *stores) mustAskPeers(id *bootstrap.Identity) bool {
	return id != nil && id.Founded && id.HasPeers() && !s.converted()
}

// waitUnconverted starts the servers of a member that is in Node.upgrade.
func (n *Node) waitUnconverted(id *bootstrap.Identity) {
	reason := fault.New(fault.Unavailable,
		"node %d has the data of an earlier release, and waits for a majority of the nodes to run this release",
		id.Node).
		WithRemedy("start the other nodes with this release; if they run, see this node's log")
	n.admin.SetWaiting(reason)
	peer := grpc.NewServer(peerServerOptions(n.Address())...)
	n.bootstrapper.RegisterUnconverted(peer, id, reason)
	n.serveWaiting(grpcapi.NewUnavailable(reason), peer)
}

// upgrade starts a member with older data, once no cluster of an earlier release can be running.
func (n *Node) upgrade(ctx context.Context, id *bootstrap.Identity) error {
	if err := n.bootstrapper.AwaitRelease(ctx, id); err != nil {
		return err
	}
	if !n.stores.loaded.Load() {
		if err := n.stores.load(); err != nil {
			return err
		}
	}
	if n.self.Identity() == nil {
		return fault.New(fault.Invalid, "data directory %s was emptied while the node waited", n.DataDir()).
			WithRemedy("restore the directory, and start the node again")
	}
	return n.resume(ctx)
}

// convertIfProven converts the data directory, unless the node has yet to learn the cluster's level
// from a heartbeat response.
func (s *stores) convertIfProven(id *bootstrap.Identity) error {
	if id.Founded || id.IsFounder() {
		return s.dir.Finalize(command.MinLevel)
	}
	return nil
}

// checkClusterLevel returns an error if this node cannot serve at the level that a heartbeat
// response reports. The level 0 means that the placement service does not know it yet.
func checkClusterLevel(level uint32) error {
	if level > 0 && level < command.MinLevel {
		return fault.New(fault.Invalid,
			"a rolling upgrade must start from 0.5.0, finalized (feature level %d), but the cluster has level %d",
			command.MinLevel, level).WithRemedy(bootstrap.UpgradeRemedy)
	}
	return command.Supports(level, "the cluster")
}

// refuseToJoin returns the error with which a node exits that has joined an older cluster.
func refuseToJoin(node base.NodeID, cause error) error {
	return fault.Wrap(fault.Invalid, cause, "this new node cannot serve the cluster that it has joined").
		WithRemedy("%s. This node holds no data yet, so empty its directory if the cluster's release rejects it; "+
			"to do without the node, run `almanac cluster remove %d`", bootstrap.UpgradeRemedy, node)
}

// checkResponse returns an error if the outcome of a heartbeat shows that this node must not serve
// its cluster.
func (h *heartbeats) checkResponse(reply *wire.HeartbeatReply, failure error) error {
	isNew := !h.node.stores.converted()
	if failure != nil {
		// The releases before 0.1.0 cannot decode a heartbeat.
		if isNew && fault.KindOf(failure) == fault.Corrupt {
			return refuseToJoin(h.store.Node(), errors.New("the cluster runs a release before 0.1.0"))
		}
		return nil
	}
	err := checkClusterLevel(reply.Level)
	if isNew && fault.KindOf(err) == fault.Invalid {
		return refuseToJoin(h.store.Node(), err)
	}
	return err
}

// levelLogInterval is how often a new node logs that it is still waiting for the cluster's level.
const levelLogInterval = 10 * time.Second

// awaitConversion waits until the heartbeats have converted the data directory. It returns false if
// ctx is done first.
func (h *heartbeats) awaitConversion(ctx context.Context) bool {
	reason := fault.New(fault.Unavailable,
		"this node has joined, but waits for the cluster to report its feature level").
		WithRemedy("check `almanac cluster status`; the other nodes must run 0.5.0 or this release")
	warnings := time.NewTicker(levelLogInterval)
	defer warnings.Stop()
	for !h.node.stores.converted() {
		h.node.admin.SetWaiting(reason)
		select {
		case <-ctx.Done():
			return false
		case <-h.beaten:
		case <-warnings.C:
			h.node.opts.Logger.Warn(reason.Text, "remedy", reason.Remedy)
		}
	}
	return true
}
