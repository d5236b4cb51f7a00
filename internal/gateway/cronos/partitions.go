package cronos

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// partitionServer implements PartitionService.
type partitionServer struct {
	*Server
	cronosdb.UnsafePartitionServiceServer
}

// ListPartitions implements cronosdb.PartitionServiceServer.
func (s *partitionServer) ListPartitions(
	ctx context.Context, r *cronosdb.ListPartitionsRequest,
) (*cronosdb.ListPartitionsResponse, error) {
	response, err := s.listPartitions(ctx, r.Topic)
	return response, s.Status(ctx, err)
}

func (s *partitionServer) listPartitions(ctx context.Context, topic string) (*cronosdb.ListPartitionsResponse, error) {
	l, err := s.layout(ctx)
	if err != nil {
		return nil, err
	}
	var v topicView
	if topic == "" {
		v.settings, err = s.readSettings(ctx)
		v.Partitions = v.settings.partitions
	} else {
		v, err = s.viewTopic(ctx, topic)
		l.topics = nil
	}
	if err != nil {
		return nil, err
	}
	if v.exists {
		l.topics = []catalogue.Topic{v.Topic}
	}
	response := &cronosdb.ListPartitionsResponse{NodeAddresses: l.addresses, DiscoveryVersion: 1}
	for id := range int32(v.Partitions) {
		p := s.describePartition(ctx, &l, id)
		p.Topic = topic
		response.Partitions = append(response.Partitions, p)
	}
	return response, nil
}

// eachTopic concurrently calls `read` for each topic that has a partition with the given ID.
func (s *partitionServer) eachTopic(
	ctx context.Context, id int32, read func(ctx context.Context, topic string, p *base.Partition) error,
) error {
	topics, err := s.events.Topics(ctx)
	if err != nil {
		return err
	}
	topics = slices.DeleteFunc(topics, func(t catalogue.Topic) bool { return uint32(id) >= t.Partitions })
	if len(topics) == 0 {
		set, err := s.readSettings(ctx)
		if err == nil && uint32(id) >= set.partitions {
			err = fault.New(fault.NotFound, "partition %d does not exist, because the cluster setting %s is %d", id,
				allocator.CronosPartitionsSetting, set.partitions)
		}
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelTopics)
	for i := range topics {
		group.Go(func() error {
			if err := read(ctx, topics[i].Name, new(base.Partition(id))); fault.KindOf(err) != fault.NotFound {
				return err
			}
			return nil // the topic was just deleted
		})
	}
	return group.Wait()
}

// count sums up the events of the partitions with an ID in all topics.
func (s *partitionServer) count(ctx context.Context, id int32, c timeline.Count) (sum timeline.Step, err error) {
	var mu sync.Mutex
	err = s.eachTopic(ctx, id, func(ctx context.Context, topic string, p *base.Partition) error {
		steps, err := s.events.CountIn(ctx, topic, p, &c)
		mu.Lock()
		defer mu.Unlock()
		for _, step := range steps {
			sum.Events += step.Events
			sum.Bytes += step.Bytes
			sum.Waiting += step.Waiting
		}
		return err
	})
	return sum, err
}

// lastOffset returns the highest offset that any topic has assigned in the partition with an ID, or
// -1 if there is none.
func (s *partitionServer) lastOffset(ctx context.Context, id int32) (int64, error) {
	var mu sync.Mutex
	var highest uint64
	err := s.eachTopic(ctx, id, func(ctx context.Context, topic string, p *base.Partition) error {
		next, err := s.events.NextSeqs(ctx, topic, p)
		mu.Lock()
		defer mu.Unlock()
		highest = max(highest, next[*p])
		return err
	})
	return int64(highest) - 1, err
}

// partitionStatus describes the partitions with an ID in all topics, and the cluster's nodes.
type partitionStatus struct {
	layout
	stored     timeline.Step
	lastOffset int64
}

func (s *partitionServer) status(ctx context.Context, id int32) (p partitionStatus, err error) {
	// Stored totals answer this count. Leaving out the cancelled events would take a scan.
	all := timeline.Filter{States: timeline.Pending | timeline.Due | timeline.Cancelled}
	p.stored, err = s.count(ctx, id, timeline.Count{Filter: all})
	if err == nil {
		p.lastOffset, err = s.lastOffset(ctx, id)
	}
	if err == nil {
		p.layout, err = s.layout(ctx)
	}
	return p, s.Status(ctx, err)
}

// GetPartition implements cronosdb.PartitionServiceServer.
func (s *partitionServer) GetPartition(
	ctx context.Context, r *cronosdb.GetPartitionRequest,
) (*cronosdb.PartitionInfo, error) {
	status, err := s.status(ctx, r.PartitionId)
	if err != nil {
		return nil, err
	}
	now, err := s.opts.Timestamp(ctx)
	if err != nil {
		return nil, s.Status(ctx, err)
	}
	p := s.describePartition(ctx, &status.layout, r.PartitionId)
	p.SegmentCount = 1 // Otherwise a client takes the last offset 0 to mean that the node has no data.
	p.DiskUsageBytes, p.HighWatermark = int64(status.stored.Bytes), status.lastOffset
	p.LastOffset = timeOffset(now.Millis()) - 1 // a client adds 1
	return p, nil
}

// GetWALStatus implements cronosdb.PartitionServiceServer.
func (s *partitionServer) GetWALStatus(
	ctx context.Context, r *cronosdb.GetWALStatusRequest,
) (*cronosdb.WALStatus, error) {
	status, err := s.status(ctx, r.PartitionId)
	return &cronosdb.WALStatus{
		PartitionId: r.PartitionId, LastOffset: status.lastOffset, IndexEntries: int64(status.stored.Events),
		TotalSizeBytes: int64(status.stored.Bytes), AvailableSpaceBytes: int64(status.freeBytes),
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
			"`almanac cluster set " + allocator.CronosPartitionsSetting + " N`, and then restart all consumers",
	}, nil
}
