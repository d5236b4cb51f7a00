package cronos

import (
	"context"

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

// topicView is a topic as CronosDB's clients see it. They list the partitions without naming a
// topic, and so use the same partition IDs for all topics, however many partitions those have.
type topicView struct {
	catalogue.Topic
	exists   bool // otherwise this is the topic that would be created
	settings settings
}

func (s *Server) viewTopic(ctx context.Context, name string) (v topicView, err error) {
	if err := catalogue.CheckName("topic", name); err != nil {
		return v, err
	}
	v.settings, err = s.readSettings(ctx)
	if err != nil {
		return v, err
	}
	v.Topic, err = s.events.Topic(ctx, name)
	v.exists = err == nil
	if fault.KindOf(err) == fault.NotFound {
		v.Topic = catalogue.Topic{Name: name, Partitions: v.settings.partitions}
		return v, nil
	}
	return v, err
}

// ensureTopic returns a topic, and creates it if it is missing. The partition IDs in `needed` must
// be valid, and are checked before a topic is created.
func (s *Server) ensureTopic(ctx context.Context, name string, needed ...int32) (topicView, error) {
	v, err := s.viewTopic(ctx, name)
	for i := 0; err == nil && i < len(needed); i++ {
		err = v.checkPartition(needed[i])
	}
	if err != nil || v.exists {
		return v, err
	}
	method, _ := grpc.Method(ctx)
	needs := []rbac.Grant{rbac.OnTopic(rbac.Manage, name)}
	if err := s.opts.Authorizer.Authorize(ctx, method, auth.Always(needs...), nil); err != nil {
		return v, fault.Wrap(fault.KindOf(err), err, "topic %q does not exist, and cannot be created", name).
			WithRemedy("have it created with `almanac topic create %s`", fault.ShellQuote(name))
	}
	audited := s.opts.Authorizer.BeginAudit(ctx, method, needs)
	reply, err := s.events.CreateTopic(ctx, wire.CreateTopic{Name: name, Partitions: v.Partitions, IfNotExists: true})
	audited.End(&almanacv1.CreateTopicRequest{Name: name, Partitions: v.Partitions},
		auth.AuditFields{"name", "partitions"}, err)
	if err != nil {
		return v, err
	}
	// If another caller has created the topic meanwhile, the listed IDs are valid all the same.
	return topicView{Topic: *reply.Topic, exists: true, settings: v.settings}, nil
}

// allPartitions is the partition ID that selects a whole topic.
const allPartitions = -1

// checkPartition accepts the listed partition IDs, and those of the topic's own partitions.
func (v *topicView) checkPartition(id int32) error {
	if id < allPartitions || int64(id) >= int64(max(v.Partitions, v.settings.partitions)) {
		return fault.New(fault.Invalid, "topic %q has no partition %d, because its number of partitions is %d",
			v.Name, id, v.Partitions).
			WithRemedy("use -1 for all partitions, or run `almanac cluster set %s N` before a topic is first used, "+
				"and then restart all consumers", allocator.CronosPartitionsSetting)
	}
	return nil
}

// partitionsOf returns the sorted partitions for which a valid ID stands. The listed IDs together
// cover the topic exactly once, so some of them may have no partition.
func (v *topicView) partitionsOf(id int32) (list []base.Partition) {
	first, step := uint32(id), v.settings.partitions
	if id == allPartitions {
		first, step = 0, 1
	} else if first >= step {
		return []base.Partition{base.Partition(id)}
	}
	for p := first; p < v.Partitions; p += step {
		list = append(list, base.Partition(p))
	}
	return list
}
