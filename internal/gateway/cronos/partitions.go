package cronos

import (
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// partitionServer implements PartitionService.
type partitionServer struct {
	*Server
	cronosdb.UnsafePartitionServiceServer
}

// layout describes the live nodes.
type layout struct {
	addresses []string // for clients
	freeBytes uint64   // on the fullest disk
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
		if l, err = s.readLayout(ctx); err != nil {
			return l, err
		}
		if len(l.addresses) > 0 {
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
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last, c.expires = l, time.Now().Add(layoutTTL)
	return l, nil
}

func (s *Server) readLayout(ctx context.Context) (l layout, err error) {
	reply, err := s.opts.Placement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return l, err
	}
	for i := range reply.Reports {
		if r := &reply.Reports[i]; r.Alive {
			if free := r.Heartbeat.Capacity.DiskFree; len(l.addresses) == 0 || free < l.freeBytes {
				l.freeBytes = free
			}
			l.addresses = append(l.addresses, r.Node.Address)
		}
	}
	return l, nil
}

// describe names the nodes in rotation, which spreads the clients. Any node serves any partition.
func (l layout) describe(topic string, id int32) *cronosdb.PartitionInfo {
	p := &cronosdb.PartitionInfo{PartitionId: id, Topic: topic}
	for i := range min(3, len(l.addresses)) {
		p.ReplicaIds = append(p.ReplicaIds, l.addresses[(int(id)+i)%len(l.addresses)])
	}
	p.LeaderId = p.ReplicaIds[0]
	return p
}

// ListPartitions implements cronosdb.PartitionServiceServer.
func (s *partitionServer) ListPartitions(
	ctx context.Context, r *cronosdb.ListPartitionsRequest,
) (*cronosdb.ListPartitionsResponse, error) {
	var topic catalogue.Topic
	l, err := s.layout(ctx)
	if err == nil && r.Topic == "" {
		topic.Partitions, err = s.defaultPartitions(ctx)
	} else if err == nil {
		topic, _, err = s.topicOrDefault(ctx, r.Topic)
	}
	if err != nil {
		return nil, s.Status(ctx, err)
	}
	response := &cronosdb.ListPartitionsResponse{}
	for id := range int32(topic.Partitions) {
		response.Partitions = append(response.Partitions, l.describe(r.Topic, id))
	}
	return response, nil
}

// count sums up the events of the partitions with an ID in all topics.
func (s *partitionServer) count(ctx context.Context, id int32, c timeline.Count) (sum timeline.Step, err error) {
	topics, err := s.events.Topics(ctx)
	if err != nil {
		return sum, err
	}
	topics = slices.DeleteFunc(topics, func(t catalogue.Topic) bool { return uint32(id) >= t.Partitions })
	if len(topics) == 0 {
		n, err := s.defaultPartitions(ctx)
		if err == nil && uint32(id) >= n {
			err = fault.New(fault.NotFound, "partition %d does not exist, because the cluster setting %s is %d", id,
				allocator.CronosPartitionsSetting, n)
		}
		return sum, err
	}
	var mu sync.Mutex
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelTopics)
	for i := range topics {
		group.Go(func() error {
			steps, err := s.events.CountIn(ctx, topics[i].Name, new(base.Partition(id)), &c)
			if fault.KindOf(err) == fault.NotFound { // the topic was just deleted
				return nil
			}
			mu.Lock()
			defer mu.Unlock()
			for _, step := range steps {
				sum.Events += step.Events
				sum.Bytes += step.Bytes
				sum.Waiting += step.Waiting
			}
			return err
		})
	}
	err = group.Wait()
	return sum, err
}

// stored returns the totals of a partition's events, and the layout of the cluster.
func (s *partitionServer) stored(ctx context.Context, id int32) (timeline.Step, layout, error) {
	sum, err := s.count(ctx, id, timeline.Count{Filter: timeline.Filter{States: timeline.Pending | timeline.Due}})
	if err != nil {
		return sum, layout{}, s.Status(ctx, err)
	}
	l, err := s.layout(ctx)
	return sum, l, s.Status(ctx, err)
}

// GetPartition implements cronosdb.PartitionServiceServer.
func (s *partitionServer) GetPartition(
	ctx context.Context, r *cronosdb.GetPartitionRequest,
) (*cronosdb.PartitionInfo, error) {
	sum, l, err := s.stored(ctx, r.PartitionId)
	if err != nil {
		return nil, err
	}
	p := l.describe("", r.PartitionId)
	p.DiskUsageBytes = int64(sum.Bytes)
	return p, nil
}

// GetWALStatus implements cronosdb.PartitionServiceServer.
func (s *partitionServer) GetWALStatus(
	ctx context.Context, r *cronosdb.GetWALStatusRequest,
) (*cronosdb.WALStatus, error) {
	sum, l, err := s.stored(ctx, r.PartitionId)
	return &cronosdb.WALStatus{
		PartitionId: r.PartitionId, IndexEntries: int64(sum.Events), TotalSizeBytes: int64(sum.Bytes),
		AvailableSpaceBytes: int64(l.freeBytes),
	}, err
}

// GetSchedulerStatus implements cronosdb.PartitionServiceServer.
func (s *partitionServer) GetSchedulerStatus(
	ctx context.Context, r *cronosdb.GetSchedulerStatusRequest,
) (*cronosdb.SchedulerStatus, error) {
	pending, err := s.count(ctx, r.PartitionId, timeline.Count{Filter: timeline.Filter{States: timeline.Pending}})
	var due timeline.Step
	if err == nil {
		due, err = s.count(ctx, r.PartitionId,
			timeline.Count{Filter: timeline.Filter{States: timeline.Due}, Outcomes: true})
	}
	return &cronosdb.SchedulerStatus{
		PartitionId: r.PartitionId, ActiveTimers: int64(pending.Events), ReadyEvents: int64(due.Waiting),
		TickMs: int32(s.opts.TimerResolution.Milliseconds()),
	}, s.Status(ctx, err)
}

// Compact implements cronosdb.PartitionServiceServer.
func (*partitionServer) Compact(context.Context, *cronosdb.CompactRequest) (*cronosdb.CompactResponse, error) {
	return &cronosdb.CompactResponse{Success: true}, nil
}

// RunRetention implements cronosdb.PartitionServiceServer.
func (*partitionServer) RunRetention(context.Context, *cronosdb.RetentionRequest) (*cronosdb.RetentionResponse, error) {
	return &cronosdb.RetentionResponse{
		Error: "retention is a policy of each topic; set it with `almanac topic alter TOPIC --retention 7d`",
	}, nil
}

// SplitPartition implements cronosdb.PartitionServiceServer.
func (*partitionServer) SplitPartition(
	context.Context, *cronosdb.SplitPartitionRequest,
) (*cronosdb.SplitPartitionResponse, error) {
	return &cronosdb.SplitPartitionResponse{
		Error: "the partitions of a topic are fixed; spread them over more ranges with " +
			"`almanac cluster split --topic TOPIC --partition N`, or give new topics more with " +
			"`almanac cluster set " + allocator.CronosPartitionsSetting + " N`",
	}, nil
}
