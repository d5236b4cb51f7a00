package cronos

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// layout describes the cluster to clients. Its slices and its map are shared, and never change.
type layout struct {
	live      []namedNode
	addresses map[string]string // by the names of the nodes
	freeBytes uint64            // on the fullest disk
	topics    []catalogue.Topic
}

type namedNode struct {
	id   base.NodeID
	name string
}

// layoutCache spares the placement service, because every publisher lists the partitions.
type layoutCache struct {
	mu      sync.Mutex
	last    layout
	expires time.Time
}

const (
	layoutTTL     = time.Second
	heartbeatWait = 10 * time.Second
)

func (s *Server) layout(ctx context.Context) (l layout, err error) {
	c := &s.layouts
	c.mu.Lock()
	l, fresh := c.last, time.Now().Before(c.expires)
	c.mu.Unlock()
	if fresh {
		return l, nil
	}
	// A placement service that has just started knows no live node until the first heartbeat.
	for deadline := time.Now().Add(heartbeatWait); ; {
		if l, err = s.readNodes(ctx); err != nil {
			return l, err
		}
		if len(l.live) > 0 {
			break
		}
		if time.Now().After(deadline) {
			return l, fault.New(fault.Unavailable, "the nodes have not reported to the placement service yet")
		}
		select {
		case <-ctx.Done():
			return l, ctx.Err()
		case <-time.After(heartbeatWait / 100):
		}
	}
	l.topics, err = s.events.Topics(ctx)
	if err != nil {
		return l, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last, c.expires = l, time.Now().Add(layoutTTL)
	return l, nil
}

func (s *Server) readNodes(ctx context.Context) (l layout, err error) {
	reply, err := s.opts.Placement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return l, err
	}
	l.addresses = make(map[string]string)
	for i := range reply.Reports {
		r := &reply.Reports[i]
		// A client closes its connections to an unlisted node, so one that may be alive stays.
		if r.Dead || r.Node.Address == "" {
			continue
		}
		name := cmp.Or(r.Heartbeat.CronosName, r.Node.Address)
		if _, taken := l.addresses[name]; taken {
			name = r.Node.Address
		}
		l.addresses[name] = r.Node.Address
		if !r.Alive {
			continue
		}
		if free := r.Heartbeat.Capacity.DiskFree; len(l.live) == 0 || free < l.freeBytes {
			l.freeBytes = free
		}
		l.live = append(l.live, namedNode{r.Node.Node, name})
	}
	// A client has already reached the only node, perhaps through a mapped port, and would wait in
	// vain for the advertised address. It also dials any name that has a colon.
	if len(l.addresses) == 1 && len(l.live) == 1 {
		if only := &l.live[0]; only.name == l.addresses[only.name] {
			only.name = fmt.Sprintf("node%d", uint64(only.id))
		}
		l.addresses = nil
	}
	return l, nil
}

// describePartition names the leader of the partitions with an ID, so that their requests need no
// forwarding. Without a common leader, it names the nodes in rotation, which spreads the clients.
func (s *Server) describePartition(ctx context.Context, l *layout, id int32) *cronosdb.PartitionInfo {
	leader := s.commonLeader(ctx, l.topics, base.Partition(id))
	first := slices.IndexFunc(l.live, func(n namedNode) bool { return n.id == leader })
	if first < 0 {
		first = int(id)
	}
	p := &cronosdb.PartitionInfo{PartitionId: id}
	for i := range min(3, len(l.live)) {
		p.ReplicaIds = append(p.ReplicaIds, l.live[(first+i)%len(l.live)].name)
	}
	p.LeaderId = p.ReplicaIds[0]
	return p
}

// commonLeader returns the node that leads a partition in all topics that have it, or 0.
func (s *Server) commonLeader(ctx context.Context, topics []catalogue.Topic, p base.Partition) (common base.NodeID) {
	for i := range topics {
		if uint32(p) >= topics[i].Partitions {
			continue
		}
		leader, err := s.events.LeaderOf(ctx, base.PartitionID{Topic: topics[i].ID, Partition: p})
		if err != nil || (common != 0 && leader != common) {
			return 0
		}
		common = leader
	}
	return common
}
