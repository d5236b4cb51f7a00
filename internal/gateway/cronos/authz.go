package cronos

import (
	"context"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

var viewing = auth.Always(rbac.OnCluster(rbac.View))

// Methods describes each method of the API. Creating a missing topic also needs `manage`.
var Methods = auth.Methods{
	cronosdb.EventService_Publish_FullMethodName:      auth.Metered(publishRule),
	cronosdb.EventService_PublishBatch_FullMethodName: auth.Metered(publishBatchRule),
	cronosdb.EventService_Subscribe_FullMethodName: {
		Rule: onTopic(rbac.Subscribe), Metering: auth.Paced, Stream: admission.PacedStream,
	},
	cronosdb.EventService_Replay_FullMethodName: {
		Rule: onOptionalTopic(rbac.Inspect), Metering: auth.Counted, Stream: admission.PacedStream,
	},
	cronosdb.EventService_GetEventState_FullMethodName:   auth.Metered(onReference(rbac.Track)),
	cronosdb.EventService_CancelEvent_FullMethodName:     auth.Metered(onReference(rbac.Publish)),
	cronosdb.EventService_RescheduleEvent_FullMethodName: auth.Metered(onReference(rbac.Publish)),
	// The handler authorizes each ack.
	cronosdb.EventService_Ack_FullMethodName: auth.Unmetered(auth.Authenticated),

	cronosdb.PartitionService_ListPartitions_FullMethodName:     auth.Unmetered(onOptionalTopic(rbac.See)),
	cronosdb.PartitionService_GetPartition_FullMethodName:       auth.Unmetered(viewing),
	cronosdb.PartitionService_GetWALStatus_FullMethodName:       auth.Unmetered(viewing),
	cronosdb.PartitionService_GetSchedulerStatus_FullMethodName: auth.Unmetered(viewing),
	cronosdb.PartitionService_Compact_FullMethodName:            auth.Unmetered(viewing),
	cronosdb.PartitionService_RunRetention_FullMethodName:       auth.Unmetered(viewing),
	cronosdb.PartitionService_SplitPartition_FullMethodName:     auth.Unmetered(viewing),

	cronosdb.ConsumerGroupService_CreateConsumerGroup_FullMethodName: auth.Unmetered(onTopic(rbac.Subscribe)),
	// Without a topic, these calls search the topics that the caller may inspect. A rebalance
	// changes nothing, and only checks that the group exists.
	cronosdb.ConsumerGroupService_ListConsumerGroups_FullMethodName: auth.Unmetered(
		onOptionalTopic(rbac.Inspect)),
	cronosdb.ConsumerGroupService_GetConsumerGroup_FullMethodName:       auth.Unmetered(auth.Authenticated),
	cronosdb.ConsumerGroupService_RebalanceConsumerGroup_FullMethodName: auth.Unmetered(auth.Authenticated),
}

func publishRule(ctx context.Context, request any) ([]rbac.Grant, error) {
	return onOptionalTopic(rbac.Publish)(ctx, request.(*cronosdb.PublishRequest).GetEvent())
}

func onReference(a rbac.Action) auth.Rule {
	return func(ctx context.Context, request any) ([]rbac.Grant, error) {
		return onOptionalTopic(a)(ctx, request.(referenceRequest).GetReference())
	}
}

type referenceRequest interface {
	GetReference() *cronosdb.EventReference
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
