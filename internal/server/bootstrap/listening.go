package bootstrap

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wait"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A node with an empty directory and without --join may be the first node of a cluster, restarted
// after the loss of its disk. The other nodes then keep dialing its address, so it listens for
// their calls before it forms a cluster.

// listenTime is how long the node listens. It exceeds the pause between two dials of a peer.
const listenTime = transport.MaxRedialDelay + 500*time.Millisecond

// RegisterListening is like Register, for a node that is in Listen or JoinCallers. It rejects the
// calls that would form a cluster with `reason`. It also registers the result, which must get the
// port's other connections.
func (f *Bootstrapper) RegisterListening(s grpc.ServiceRegistrar, reason error) transport.Callers {
	f.registerDescription(s, &describeReply{Node: f.self.Descriptor(), Level: command.Level}, reason)
	callers := transport.Callers(func(peer string) {
		f.callers.add(peer)
		f.calledByMember.Store(true)
	})
	callers.Register(s)
	return callers
}

// Listen reports whether a member of a cluster calls this node within listenTime.
func (f *Bootstrapper) Listen(ctx context.Context) (called bool) {
	const interval = listenTime / 25
	for end := time.Now().Add(listenTime); time.Now().Before(end) && !f.calledByMember.Load(); {
		if !wait.Sleep(ctx, interval) {
			return false
		}
	}
	// A restarted member may only ask for a description, because its --join names this node. So
	// does a new node that waits for this one to form a cluster.
	// A handshake can also arrive while this node asks them.
	return f.calledByMember.Load() || f.memberAmongCallers(ctx) != nil || f.calledByMember.Load()
}

// memberAmongCallers returns the description of a caller that belongs to a cluster, or nil.
func (f *Bootstrapper) memberAmongCallers(ctx context.Context) (member *describeReply) {
	f.describeAll(ctx, f.callers.list(), func(addr string, rep *describeReply, err error) bool {
		if err != nil {
			f.warnSilent(addr, "a node that has called this one does not respond", err)
		} else if !rep.Cluster.IsZero() {
			member = rep
		}
		return member == nil
	})
	return member
}

// JoinCallers is like Wait, with the nodes that have called this one in place of --join. A call
// proves nothing, so the node verifies their certificates as it does for any address in --join.
func (f *Bootstrapper) JoinCallers(ctx context.Context) error {
	if len(f.callers.list()) == 0 {
		return fault.New(fault.Invalid, "a cluster calls this new node, but uses another peer protocol").
			WithRemedy("start the node with the cluster's release; " + OtherPortRemedy)
	}
	for {
		if member := f.memberAmongCallers(ctx); member != nil {
			if err := f.tryRegister(ctx, member.Node.Peer); err != nil {
				return err
			}
			if id := f.self.Identity(); id != nil {
				// The membership only says where the system range began, perhaps on the lost disk.
				return f.self.Remember(id.Known, &member.System)
			}
		}
		if !wait.Sleep(ctx, lookupInterval) {
			return ctx.Err()
		}
	}
}

// OtherPortRemedy tells how to form a cluster at an address that another cluster still calls.
const OtherPortRemedy = "to form a separate cluster instead, choose another port with --peer"
