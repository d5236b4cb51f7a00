package grpcapi

import (
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Methods describes each method of the API. Calls on keys and events are metered; KV.Stream meters
// each of its calls itself. A call that only reads a topic needs rbac.Inspect. A dry run needs the
// same grants as its change, so that it fails where the change would.
var Methods = auth.Methods{
	almanacv1.KV_Get_FullMethodName:     auth.Metered(auth.Needs(getGrants)),
	almanacv1.KV_History_FullMethodName: auth.Metered(auth.Needs(historyGrants)),
	almanacv1.KV_Range_FullMethodName:   auth.Metered(auth.Needs(rangeGrants)),
	almanacv1.KV_Scan_FullMethodName:    auth.Metered(auth.Needs(scanGrants)),
	almanacv1.KV_Watch_FullMethodName: {
		Rule: auth.Needs(watchGrants), Metering: auth.Paced, Stream: admission.WatchStream,
	},
	almanacv1.KV_Put_FullMethodName:    auth.Metered(auth.Needs(putGrants)),
	almanacv1.KV_Delete_FullMethodName: auth.Metered(auth.Needs(deleteGrants)),
	almanacv1.KV_Txn_FullMethodName:    auth.Metered(auth.Needs(txnGrants)),
	// Each call on the stream is authorized by its own rule.
	almanacv1.KV_Stream_FullMethodName: auth.Unmetered(auth.Always()),

	almanacv1.Transactions_Begin_FullMethodName:  auth.Metered(auth.Authenticated),
	almanacv1.Transactions_Turn_FullMethodName:   auth.Metered(auth.Needs(turnGrants)),
	almanacv1.Transactions_Commit_FullMethodName: auth.Metered(auth.Needs(commitGrants)),

	almanacv1.Events_CreateTopic_FullMethodName: auth.Recorded(onNamedTopic(rbac.Manage),
		"name", "partitions", "replicas", "retention_ms", "if_not_exists", "in", "leaders_in",
		"max_event_bytes", "max_horizon_ms", "dedup_window_ms", "key_index", "retention_bytes",
		"retention_hard", "quota_bytes", "rate_events", "rate_bytes", "protocol"),
	almanacv1.Events_AlterTopic_FullMethodName: auth.Recorded(onNamedTopic(rbac.Manage),
		"name", "replicas", "in", "leaders_in", "max_event_bytes", "max_horizon_ms", "dedup_window_ms",
		"retention_ms", "retention_bytes", "retention_hard", "quota_bytes", "rate_events", "rate_bytes",
		"protocol", "protected"),
	almanacv1.Events_DeleteTopic_FullMethodName:   auth.Recorded(onNamedTopic(rbac.Manage), "name"),
	almanacv1.Events_DescribeTopic_FullMethodName: auth.Unmetered(onNamedTopic(rbac.See)),
	// ListTopics needs no permission, because its handler omits topics that the caller may not see.
	almanacv1.Events_ListTopics_FullMethodName:       auth.Unmetered(auth.Always()),
	almanacv1.Events_Publish_FullMethodName:          auth.Metered(auth.Needs(publishGrants)),
	almanacv1.Events_Cancel_FullMethodName:           auth.Metered(onTopic(rbac.Publish)),
	almanacv1.Events_CancelWhere_FullMethodName:      auth.Metered(onTopic(rbac.Publish)),
	almanacv1.Events_Reschedule_FullMethodName:       auth.Metered(onTopic(rbac.Publish)),
	almanacv1.Events_Get_FullMethodName:              auth.Metered(onTopic(rbac.Inspect)),
	almanacv1.Events_List_FullMethodName:             auth.Metered(onTopic(rbac.Inspect)),
	almanacv1.Events_Count_FullMethodName:            auth.Metered(onTopic(rbac.Inspect)),
	almanacv1.Events_Replay_FullMethodName:           auth.Metered(auth.Needs(replayGrants)),
	almanacv1.Events_Receive_FullMethodName:          auth.Metered(onTopic(rbac.Subscribe)),
	almanacv1.Events_UpdateDeliveries_FullMethodName: auth.Unmetered(onTopic(rbac.Subscribe)),
	// The handler authorizes each group, so that a missing permission does not stop the others.
	almanacv1.Events_ReceiveAny_FullMethodName: auth.Metered(auth.Always()),
	almanacv1.Events_Subscribe_FullMethodName: {
		Rule: auth.Needs(subscribeGrants), Metering: auth.SelfPaced, Stream: admission.SubscriptionStream,
	},

	almanacv1.Groups_Create_FullMethodName:   auth.Recorded(groupRule, "topic", "group", "push.url"),
	almanacv1.Groups_Alter_FullMethodName:    auth.Recorded(groupRule, "topic", "group", "push.url"),
	almanacv1.Groups_List_FullMethodName:     auth.Unmetered(onTopic(rbac.Inspect)),
	almanacv1.Groups_Describe_FullMethodName: auth.Unmetered(onTopic(rbac.Inspect)),
	almanacv1.Groups_Reset_FullMethodName:    auth.Unmetered(onTopic(rbac.Subscribe)),
	almanacv1.Groups_Delete_FullMethodName:   auth.Unmetered(onTopic(rbac.Subscribe)),
	almanacv1.Groups_LastHour_FullMethodName: auth.Unmetered(onTopic(rbac.Inspect)),

	// Runs bypass the topic's limits, so the permission to publish is not enough to change a
	// schedule.
	almanacv1.Schedules_Put_FullMethodName: auth.Recorded(onTopic(rbac.Manage),
		"topic", "name", "definition.cron", "definition.time_zone", "definition.every_ms",
		"definition.catch_up_all", "definition.no_overlap"),
	almanacv1.Schedules_SetPaused_FullMethodName: auth.Recorded(onTopic(rbac.Manage),
		"topic", "name", "paused"),
	almanacv1.Schedules_Delete_FullMethodName: auth.Recorded(onTopic(rbac.Manage), "topic", "name"),
	almanacv1.Schedules_Get_FullMethodName:    auth.Unmetered(onTopic(rbac.Inspect)),
	almanacv1.Schedules_List_FullMethodName:   auth.Unmetered(onTopic(rbac.Inspect)),
	// ListAll needs no permission, because its handler omits topics that the caller may not read.
	almanacv1.Schedules_ListAll_FullMethodName: auth.Metered(auth.Always()),

	almanacv1.DeadLetters_List_FullMethodName:    auth.Metered(onDeadLetters(rbac.Inspect)),
	almanacv1.DeadLetters_Get_FullMethodName:     auth.Metered(onDeadLetters(rbac.Inspect)),
	almanacv1.DeadLetters_Redrive_FullMethodName: auth.Unmetered(onDeadLetters(rbac.Subscribe)),
	almanacv1.DeadLetters_Purge_FullMethodName:   auth.Unmetered(onDeadLetters(rbac.Subscribe)),

	almanacv1.Jobs_List_FullMethodName:  auth.Metered(onTopic(rbac.Inspect)),
	almanacv1.Jobs_Count_FullMethodName: auth.Metered(onTopic(rbac.Inspect)),
	almanacv1.Jobs_Retry_FullMethodName: auth.Metered(onTopic(rbac.Subscribe)),
	almanacv1.Jobs_Stats_FullMethodName: auth.Metered(onTopic(rbac.Inspect)),
	// Locate needs no permission, because its handler omits topics that the caller may not read.
	almanacv1.Jobs_Locate_FullMethodName: auth.Metered(auth.Always()),
	// A rewind destroys a part of a history, so the audit log must show who asked for it.
	almanacv1.Jobs_Change_FullMethodName: {
		Rule: auth.Needs(changeJobsGrants), Metering: auth.Counted, AuditIf: hasRewound,
		Audit: auth.AuditFields{
			"topic", "group", "rewind.from_step", "rewind.discard", "rewind.drop_signal", "rewind.event.message_id",
			"rewind.event.ordering_key", "rewind.event.partition", "rewind.event.handle.due_ms",
			"rewind.event.handle.sequence", "selector.states", "selector.id_prefix", "selector.ordering_key",
			"selector.headers.name", "selector.headers.value", "selector.from_ms", "selector.to_ms",
			"selector.error_contains", "selector.error_pattern",
			"selector.failed_after_ms", "selector.failed_before_ms", "selector.partition",
		},
	},

	almanacv1.Records_Write_FullMethodName:    auth.Metered(onTopic(rbac.Subscribe)),
	almanacv1.Records_Load_FullMethodName:     auth.Metered(onTopic(rbac.Inspect)),
	almanacv1.Records_Await_FullMethodName:    auth.Metered(onTopic(rbac.Track)),
	almanacv1.Records_Describe_FullMethodName: auth.Metered(auth.Needs(describeRecordGrants)),
	almanacv1.Records_Signal_FullMethodName:   auth.Metered(onTopic(rbac.Publish)),
	almanacv1.Records_AwaitAll_FullMethodName: {
		Rule: onTopic(rbac.Track), Metering: auth.Counted, Stream: admission.PollStream,
	},

	almanacv1.Keyspaces_Create_FullMethodName: auth.Recorded(auth.Needs(createKeyspaceGrants),
		"name", "replicas", "split_bytes", "ranges", "split_at", "if_not_exists", "in", "leaders_in",
		"protocol", "history_ms", "quota_bytes"),
	almanacv1.Keyspaces_Alter_FullMethodName: auth.Recorded(auth.Needs(alterKeyspaceGrants),
		"name", "replicas", "split_bytes", "ranges", "split_at", "in", "leaders_in", "protocol", "history_ms",
		"quota_bytes", "protected"),
	almanacv1.Keyspaces_Delete_FullMethodName: auth.Recorded(onNamedKeyspace(rbac.Manage), "name"),
	almanacv1.Keyspaces_Compact_FullMethodName: auth.Recorded(onNamedKeyspace(rbac.Manage),
		"name", "revision"),
	almanacv1.Keyspaces_Describe_FullMethodName: auth.Unmetered(onNamedKeyspace(rbac.See)),
	// List needs no permission, because its handler omits keyspaces that the caller may not see.
	almanacv1.Keyspaces_List_FullMethodName: auth.Unmetered(auth.Always()),

	almanacv1.Backups_Begin_FullMethodName: auth.Recorded(needsAdmin, "without"),
	almanacv1.Backups_Chunk_FullMethodName: auth.Recorded(needsAdmin, "id", "node_id", "range_id", "hurry"),
	almanacv1.Backups_End_FullMethodName: auth.Recorded(needsAdmin,
		"id", "node_ids", "saved_revision", "interval_ms"),
	almanacv1.Backups_Load_FullMethodName: auth.Recorded(needsAdmin,
		"revision", "open", "resume", "check", "abort", "cluster_id", "targets.name", "targets.id",
		"targets.restore", "targets.revision", "targets.owner.keyspace", "targets.owner.topic", "advance_time"),
	almanacv1.Cluster_Init_FullMethodName:           auth.Recorded(needsAdmin, "expect"),
	almanacv1.Cluster_Join_FullMethodName:           auth.Recorded(needsAdmin, "peers"),
	almanacv1.Cluster_Split_FullMethodName:          auth.Recorded(needsAdmin, "keyspace", "key", "topic", "partition"),
	almanacv1.Cluster_Merge_FullMethodName:          auth.Recorded(needsAdmin, "keyspace", "key"),
	almanacv1.Cluster_Drain_FullMethodName:          auth.Recorded(needsAdmin, "node_id", "only_leaders"),
	almanacv1.Cluster_Undrain_FullMethodName:        auth.Recorded(needsAdmin, "node_id"),
	almanacv1.Cluster_Remove_FullMethodName:         auth.Recorded(needsAdmin, "node_id"),
	almanacv1.Cluster_Leave_FullMethodName:          auth.Recorded(needsAdmin, "node_id"),
	almanacv1.Cluster_Move_FullMethodName:           auth.Recorded(needsAdmin, "range_id", "from", "to"),
	almanacv1.Cluster_TransferLeader_FullMethodName: auth.Recorded(needsAdmin, "range_id", "node_id"),
	almanacv1.Cluster_CancelOperator_FullMethodName: auth.Recorded(needsAdmin, "id"),
	almanacv1.Cluster_ChangeChain_FullMethodName: auth.Recorded(needsAdmin,
		"range_id", "reorder.node_ids", "add", "remove", "recover", "discard", "accept_data_loss", "dry_run",
		"add_at"),
	almanacv1.Cluster_Set_FullMethodName:       auth.Recorded(needsAdmin, "name", "value"),
	almanacv1.Cluster_Finalize_FullMethodName:  auth.Recorded(needsAdmin),
	almanacv1.Cluster_Verify_FullMethodName:    auth.Recorded(needsAdmin, "id"),
	almanacv1.Cluster_Level_FullMethodName:     auth.Unmetered(auth.Always()),
	almanacv1.Cluster_Status_FullMethodName:    auth.Unmetered(needsView),
	almanacv1.Cluster_Overview_FullMethodName:  auth.Unmetered(needsView),
	almanacv1.Cluster_Nodes_FullMethodName:     auth.Unmetered(needsView),
	almanacv1.Cluster_Ranges_FullMethodName:    auth.Unmetered(auth.Needs(rangesGrants)),
	almanacv1.Cluster_Operators_FullMethodName: auth.Unmetered(needsView),
	almanacv1.Cluster_Chains_FullMethodName:    auth.Unmetered(needsView),
	almanacv1.Cluster_Settings_FullMethodName:  auth.Unmetered(needsView),
	// The handler omits keys that the caller may not read.
	almanacv1.Cluster_Locks_FullMethodName:  auth.Unmetered(needsView),
	almanacv1.Cluster_Routes_FullMethodName: auth.Unmetered(routesRule),

	almanacv1.Access_WhoAmI_FullMethodName: auth.Unmetered(auth.Always()),
	almanacv1.Access_Login_FullMethodName:  auth.Unmetered(auth.Public),
	almanacv1.Access_Logout_FullMethodName: auth.Unmetered(auth.Authenticated),
	almanacv1.Access_Check_FullMethodName:  auth.Recorded(needsAdmin, "user", "grant"),
	almanacv1.Access_Set_FullMethodName:    auth.Recorded(needsAdmin, "on"),
	almanacv1.Access_CreateUser_FullMethodName: auth.Recorded(needsAdmin,
		"user.name", "user.grants", "user.roles", "user.rate_requests", "user.rate_bytes"),
	almanacv1.Access_AlterUser_FullMethodName: auth.Recorded(needsAdmin,
		"name", "grants", "remove_grants", "roles", "remove_roles", "revoke", "rate_requests", "rate_bytes"),
	almanacv1.Access_DeleteUser_FullMethodName: auth.Recorded(needsAdmin, "name"),
	almanacv1.Access_ListUsers_FullMethodName:  auth.Recorded(needsAdmin),
	almanacv1.Access_CreateRole_FullMethodName: auth.Recorded(needsAdmin, "role.name", "role.grants"),
	almanacv1.Access_AlterRole_FullMethodName:  auth.Recorded(needsAdmin, "name", "grants", "remove_grants"),
	almanacv1.Access_DeleteRole_FullMethodName: auth.Recorded(needsAdmin, "name"),
	almanacv1.Access_ListRoles_FullMethodName:  auth.Recorded(needsAdmin),
	almanacv1.Access_CreateToken_FullMethodName: auth.Recorded(needsAdmin,
		"token.name", "token.user", "token.end_ms", "token.grants"),
	almanacv1.Access_DeleteToken_FullMethodName: auth.Recorded(needsAdmin, "name"),
	almanacv1.Access_ListTokens_FullMethodName:  auth.Recorded(needsAdmin),
}
