package cronos

import (
	"context"
	"slices"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// groupServer implements ConsumerGroupService.
type groupServer struct {
	*Server
	cronosdb.UnsafeConsumerGroupServiceServer
}

func (s *groupServer) groups() events.Groups { return events.Groups{Gateway: s.events} }

// CreateConsumerGroup implements cronosdb.ConsumerGroupServiceServer.
func (s *groupServer) CreateConsumerGroup(
	ctx context.Context, r *cronosdb.CreateConsumerGroupRequest,
) (*cronosdb.CreateConsumerGroupResponse, error) {
	err := catalogue.CheckName("group", r.GroupId)
	if err == nil {
		_, err = s.ensureTopic(ctx, r.Topic, r.Partitions...)
	}
	if err == nil {
		_, err = s.groups().Create(ctx, r.Topic, r.GroupId,
			events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}})
	}
	if isRejection(err) {
		return &cronosdb.CreateConsumerGroupResponse{Error: describe(err)}, nil
	}
	return &cronosdb.CreateConsumerGroupResponse{Success: true}, s.Status(ctx, err)
}

// inspectableTopics returns the names of the topics that the caller may inspect. If there are
// none, the caller needs `view` to learn that.
func (s *groupServer) inspectableTopics(ctx context.Context) (names []string, err error) {
	topics, err := s.events.Topics(ctx)
	for i := range topics {
		if s.opts.Authorizer.May(ctx, rbac.OnTopic(rbac.Inspect, topics[i].Name)) {
			names = append(names, topics[i].Name)
		}
	}
	if err == nil && len(names) == 0 {
		method, _ := grpc.Method(ctx)
		err = s.opts.Authorizer.Authorize(ctx, method, viewing, nil)
	}
	return names, err
}

// find describes the groups of a topic, or of all topics if that is empty. If a name is given, it
// describes only the first group with that name.
func (s *groupServer) find(
	ctx context.Context, topic, name string,
) (found []*cronosdb.ConsumerGroupMetadata, err error) {
	topics := []string{topic}
	if topic == "" {
		topics, err = s.inspectableTopics(ctx)
	} else {
		err = catalogue.CheckName("topic", topic)
	}
	if err != nil {
		return nil, err
	}
	for _, topic := range topics {
		groups, err := s.groups().List(ctx, topic)
		groups = slices.DeleteFunc(groups, func(g catalogue.Group) bool {
			return g.Deleted || name != "" && g.Name != name
		})
		for i := 0; err == nil && i < len(groups); i++ {
			var m *cronosdb.ConsumerGroupMetadata
			if m, err = s.metadata(ctx, topic, groups[i].Name); err == nil {
				found = append(found, m)
			} else if fault.KindOf(err) == fault.NotFound { // the group was just deleted
				err = nil
			}
		}
		if err != nil && fault.KindOf(err) != fault.NotFound { // a topic that is missing has no groups
			return nil, err
		}
		if name != "" && len(found) > 0 {
			break
		}
	}
	return found, nil
}

func (s *groupServer) metadata(ctx context.Context, topic, name string) (*cronosdb.ConsumerGroupMetadata, error) {
	// The offsets come first, so that none covers an event which the later reads have missed.
	next, err := s.events.NextSeqs(ctx, topic, nil)
	if err != nil {
		return nil, err
	}
	_, partitions, err := s.groups().Describe(ctx, topic, name)
	if err != nil {
		return nil, err
	}
	m := &cronosdb.ConsumerGroupMetadata{GroupId: name, Topic: topic, CommittedOffsets: map[int32]int64{}}
	for i := range partitions {
		p, state := partitions[i].Partition, &partitions[i].Group
		m.Partitions = append(m.Partitions, int32(p))
		if next[p] == 0 || state.Retrying > 0 {
			continue
		}
		// The cursor follows the due times, so lower offsets than its own can come after it.
		lowest, known, err := s.events.LowestSeqAfter(ctx, topic, p, state.Cursor, maxFloorScan)
		if err != nil {
			return nil, err
		}
		if known {
			m.CommittedOffsets[int32(p)] = int64(min(lowest, next[p]))
		}
	}
	const bytesPerPartition = 32
	return m, admission.Hold(ctx, bytesPerPartition*len(partitions))
}

// maxFloorScan limits the events that are read for the committed offset of one partition.
const maxFloorScan = 10_000

// findGroup searches all topics, because the group IDs of CronosDB do not belong to a topic.
func (s *groupServer) findGroup(ctx context.Context, name string) (*cronosdb.ConsumerGroupMetadata, error) {
	if err := catalogue.CheckName("group", name); err != nil {
		return nil, err
	}
	found, err := s.find(ctx, "", name)
	if err != nil {
		return nil, err
	}
	if len(found) == 0 {
		return nil, fault.New(fault.NotFound, "no topic that the caller may inspect has a group %q", name)
	}
	return found[0], nil
}

// GetConsumerGroup implements cronosdb.ConsumerGroupServiceServer.
func (s *groupServer) GetConsumerGroup(
	ctx context.Context, r *cronosdb.GetConsumerGroupRequest,
) (*cronosdb.ConsumerGroupMetadata, error) {
	m, err := s.findGroup(ctx, r.GroupId)
	return m, s.Status(ctx, err)
}

// ListConsumerGroups implements cronosdb.ConsumerGroupServiceServer.
func (s *groupServer) ListConsumerGroups(
	ctx context.Context, r *cronosdb.ListConsumerGroupsRequest,
) (*cronosdb.ListConsumerGroupsResponse, error) {
	found, err := s.find(ctx, r.Topic, "")
	return &cronosdb.ListConsumerGroupsResponse{Groups: found}, s.Status(ctx, err)
}

// RebalanceConsumerGroup implements cronosdb.ConsumerGroupServiceServer.
func (s *groupServer) RebalanceConsumerGroup(
	ctx context.Context, r *cronosdb.RebalanceConsumerGroupRequest,
) (*cronosdb.RebalanceConsumerGroupResponse, error) {
	_, err := s.findGroup(ctx, r.GroupId)
	if isRejection(err) {
		return &cronosdb.RebalanceConsumerGroupResponse{Error: describe(err)}, nil
	}
	return &cronosdb.RebalanceConsumerGroupResponse{Success: true}, s.Status(ctx, err)
}
