package cronos

import (
	"context"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

var viewing = auth.Always(rbac.OnCluster(rbac.View))

// rules has the authorization rule of each method. Creating a missing topic also needs `manage`.
var rules = map[string]auth.Rule{
	cronosdb.EventService_Publish_FullMethodName: func(ctx context.Context, request any) ([]rbac.Grant, error) {
		return onOptionalTopic(rbac.Publish)(ctx, request.(*cronosdb.PublishRequest).GetEvent())
	},
	cronosdb.EventService_PublishBatch_FullMethodName: publishBatchRule,
	cronosdb.EventService_Subscribe_FullMethodName:    onTopic(rbac.Subscribe),
	cronosdb.EventService_Replay_FullMethodName:       onOptionalTopic(rbac.Subscribe),
	cronosdb.EventService_Ack_FullMethodName:          auth.Authenticated, // the handler authorizes each ack

	cronosdb.PartitionService_ListPartitions_FullMethodName:     onOptionalTopic(rbac.See),
	cronosdb.PartitionService_GetPartition_FullMethodName:       viewing,
	cronosdb.PartitionService_GetWALStatus_FullMethodName:       viewing,
	cronosdb.PartitionService_GetSchedulerStatus_FullMethodName: viewing,
	cronosdb.PartitionService_Compact_FullMethodName:            viewing,
	cronosdb.PartitionService_RunRetention_FullMethodName:       viewing,
	cronosdb.PartitionService_SplitPartition_FullMethodName:     viewing,

	cronosdb.ConsumerGroupService_CreateConsumerGroup_FullMethodName: onTopic(rbac.Subscribe),
	// Without a topic, these calls search the topics to which the caller may subscribe.
	cronosdb.ConsumerGroupService_ListConsumerGroups_FullMethodName:     onOptionalTopic(rbac.Subscribe),
	cronosdb.ConsumerGroupService_GetConsumerGroup_FullMethodName:       auth.Authenticated,
	cronosdb.ConsumerGroupService_RebalanceConsumerGroup_FullMethodName: auth.Authenticated,
}

// metered lists the calls to which the rate limits of users apply.
var metered = map[string]auth.Metering{
	cronosdb.EventService_Publish_FullMethodName:      auth.Counted,
	cronosdb.EventService_PublishBatch_FullMethodName: auth.Counted,
	cronosdb.EventService_Replay_FullMethodName:       auth.Counted,
	cronosdb.EventService_Subscribe_FullMethodName:    auth.Paced,
}

type topicRequest interface{ GetTopic() string }

func onTopic(a rbac.Action) auth.Rule {
	return auth.Needs(func(r topicRequest) ([]rbac.Grant, error) {
		return []rbac.Grant{rbac.OnTopic(a, r.GetTopic())}, nil
	})
}

func onOptionalTopic(a rbac.Action) auth.Rule {
	return func(ctx context.Context, request any) ([]rbac.Grant, error) {
		if request.(topicRequest).GetTopic() == "" {
			return auth.Authenticated(ctx, request)
		}
		return onTopic(a)(ctx, request)
	}
}

// publishBatchRule skips events without a topic, so that they fail alone, as invalid events.
func publishBatchRule(ctx context.Context, request any) (needs []rbac.Grant, err error) {
	last := ""
	for _, e := range request.(*cronosdb.PublishBatchRequest).GetEvents() {
		if topic := e.GetTopic(); topic != last && topic != "" {
			needs, last = append(needs, rbac.OnTopic(rbac.Publish, topic)), topic
		}
	}
	if len(needs) == 0 {
		return auth.Authenticated(ctx, request)
	}
	return needs, nil
}
