package grpcapi

import (
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/auth"
)

// auditFields lists the request fields that the audit log records. It has an entry for each method
// that requires the "manage" or "admin" permission. List only fields that hold names, keys or
// settings. Never list a field that can contain values, payloads, passwords, password hashes or
// tokens.
var auditFields = map[string]auth.AuditFields{
	almanacv1.Events_CreateTopic_FullMethodName: {
		"name", "partitions", "replicas", "retention_ms", "if_not_exists", "in", "leaders_in", "max_event_bytes",
		"max_horizon_ms", "dedup_window_ms", "key_index", "retention_bytes", "retention_hard", "quota_bytes",
		"rate_events", "rate_bytes", "protocol",
	},
	almanacv1.Events_AlterTopic_FullMethodName: {
		"name", "replicas", "in", "leaders_in", "max_event_bytes", "max_horizon_ms", "dedup_window_ms", "retention_ms",
		"retention_bytes", "retention_hard", "quota_bytes", "rate_events", "rate_bytes", "protocol",
	},
	almanacv1.Events_DeleteTopic_FullMethodName: {"name"},

	almanacv1.Groups_Create_FullMethodName: {"topic", "group", "push.url"},
	almanacv1.Groups_Alter_FullMethodName:  {"topic", "group", "push.url"},

	almanacv1.Schedules_Put_FullMethodName: {
		"topic", "name", "definition.cron", "definition.time_zone", "definition.every_ms", "definition.catch_up_all",
	},
	almanacv1.Schedules_SetPaused_FullMethodName: {"topic", "name", "paused"},
	almanacv1.Schedules_Delete_FullMethodName:    {"topic", "name"},

	almanacv1.Keyspaces_Create_FullMethodName: {
		"name", "replicas", "split_bytes", "ranges", "split_at", "if_not_exists", "in", "leaders_in", "protocol",
		"history_ms", "quota_bytes",
	},
	almanacv1.Keyspaces_Alter_FullMethodName: {
		"name", "replicas", "split_bytes", "ranges", "split_at", "in", "leaders_in", "protocol", "history_ms",
		"quota_bytes",
	},
	almanacv1.Keyspaces_Delete_FullMethodName:  {"name"},
	almanacv1.Keyspaces_Compact_FullMethodName: {"name", "revision"},

	almanacv1.Backups_Begin_FullMethodName: {"without"},
	almanacv1.Backups_Chunk_FullMethodName: {"id", "node_id", "range_id", "hurry"},
	almanacv1.Backups_End_FullMethodName:   {"id", "node_ids", "saved_revision"},
	almanacv1.Backups_Load_FullMethodName: {
		"revision", "open", "resume", "check", "abort", "cluster_id", "targets.name", "targets.id", "targets.restore",
		"targets.revision", "targets.owner.keyspace", "targets.owner.topic",
	},

	almanacv1.Cluster_Init_FullMethodName:           {"expect"},
	almanacv1.Cluster_Join_FullMethodName:           {"peers"},
	almanacv1.Cluster_Merge_FullMethodName:          {"keyspace", "key"},
	almanacv1.Cluster_Split_FullMethodName:          {"keyspace", "key", "topic", "partition"},
	almanacv1.Cluster_Drain_FullMethodName:          {"node_id", "only_leaders"},
	almanacv1.Cluster_Undrain_FullMethodName:        {"node_id"},
	almanacv1.Cluster_Remove_FullMethodName:         {"node_id"},
	almanacv1.Cluster_Leave_FullMethodName:          {"node_id"},
	almanacv1.Cluster_Move_FullMethodName:           {"range_id", "from", "to"},
	almanacv1.Cluster_TransferLeader_FullMethodName: {"range_id", "node_id"},
	almanacv1.Cluster_CancelOperator_FullMethodName: {"id"},
	almanacv1.Cluster_Set_FullMethodName:            {"name", "value"},
	almanacv1.Cluster_Finalize_FullMethodName:       {},
	almanacv1.Cluster_ChangeChain_FullMethodName: {
		"range_id", "reorder.node_ids", "add", "remove", "recover", "discard", "accept_data_loss", "dry_run", "add_at",
	},

	almanacv1.Access_Check_FullMethodName: {"user", "grant"},
	almanacv1.Access_Set_FullMethodName:   {"on"},
	almanacv1.Access_CreateUser_FullMethodName: {
		"user.name", "user.grants", "user.roles", "user.rate_requests", "user.rate_bytes",
	},
	almanacv1.Access_AlterUser_FullMethodName: {
		"name", "grants", "remove_grants", "roles", "remove_roles", "revoke", "rate_requests", "rate_bytes",
	},
	almanacv1.Access_DeleteUser_FullMethodName:  {"name"},
	almanacv1.Access_ListUsers_FullMethodName:   {},
	almanacv1.Access_CreateRole_FullMethodName:  {"role.name", "role.grants"},
	almanacv1.Access_AlterRole_FullMethodName:   {"name", "grants", "remove_grants"},
	almanacv1.Access_DeleteRole_FullMethodName:  {"name"},
	almanacv1.Access_ListRoles_FullMethodName:   {},
	almanacv1.Access_CreateToken_FullMethodName: {"token.name", "token.user", "token.end_ms", "token.grants"},
	almanacv1.Access_DeleteToken_FullMethodName: {"name"},
	almanacv1.Access_ListTokens_FullMethodName:  {},
}
