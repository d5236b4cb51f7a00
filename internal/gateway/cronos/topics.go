package cronos

import (
	"context"
	"strconv"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// ensureTopic returns a topic, and creates it if it is missing. The partitions in `needed` must
// exist, and are checked before a topic is created.
func (s *Server) ensureTopic(ctx context.Context, name string, needed ...int32) (catalogue.Topic, error) {
	t, exists, err := s.topicOrDefault(ctx, name)
	for i := 0; err == nil && i < len(needed); i++ {
		_, err = partitionOf(&t, needed[i])
	}
	if err != nil || exists {
		return t, err
	}
	method, _ := grpc.Method(ctx)
	needs := []rbac.Grant{rbac.OnTopic(rbac.Manage, name)}
	if err := s.opts.Authorizer.Authorize(ctx, method, auth.Always(needs...), nil); err != nil {
		return t, fault.Wrap(fault.KindOf(err), err, "topic %q does not exist, and cannot be created", name).
			WithRemedy("have it created with `almanac topic create %s`", fault.ShellQuote(name))
	}
	audited := s.opts.Authorizer.BeginAudit(ctx, method, needs)
	reply, err := s.events.CreateTopic(ctx, wire.CreateTopic{Name: name, Partitions: t.Partitions, IfNotExists: true})
	audited.End(&almanacv1.CreateTopicRequest{Name: name, Partitions: t.Partitions},
		auth.AuditFields{"name", "partitions"}, err)
	if err != nil {
		return t, err
	}
	if reply.Topic.Partitions != t.Partitions { // another caller has created the topic meanwhile
		return s.ensureTopic(ctx, name, needed...)
	}
	return *reply.Topic, nil
}

// topicOrDefault returns a topic. If that is missing, it returns the topic that would be created.
func (s *Server) topicOrDefault(ctx context.Context, name string) (t catalogue.Topic, exists bool, err error) {
	if err := catalogue.CheckName("topic", name); err != nil {
		return t, false, err
	}
	if t, err = s.events.Topic(ctx, name); fault.KindOf(err) != fault.NotFound {
		return t, err == nil, err
	}
	partitions, err := s.defaultPartitions(ctx)
	return catalogue.Topic{Name: name, Partitions: partitions}, false, err
}

// defaultPartitions returns the cluster's setting for the partitions of new topics.
func (s *Server) defaultPartitions(ctx context.Context) (uint32, error) {
	reply, err := s.opts.Placement(ctx, &wire.PlacementRequest{Settings: true})
	if err != nil {
		return 0, err
	}
	for _, setting := range reply.Settings {
		if n, err := strconv.Atoi(setting.Value); err == nil && setting.Name == allocator.CronosPartitionsSetting {
			return uint32(n), nil
		}
	}
	return 1, nil
}

// allPartitions is the partition ID that selects a whole topic.
const allPartitions = -1

// partitionOf validates a partition ID. It returns nil for allPartitions.
func partitionOf(t *catalogue.Topic, id int32) (*base.Partition, error) {
	if id == allPartitions {
		return nil, nil
	}
	if id < 0 || uint32(id) >= t.Partitions {
		return nil, fault.New(fault.Invalid, "topic %q has no partition %d, because its number of partitions is %d",
			t.Name, id, t.Partitions).
			WithRemedy("use -1 for all partitions, or run `almanac cluster set %s N` before a topic is first used",
				allocator.CronosPartitionsSetting)
	}
	return new(base.Partition(id)), nil
}
