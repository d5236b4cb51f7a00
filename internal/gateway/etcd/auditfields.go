package etcd

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/almanacdb/almanac/internal/network/auth"
)

// auditFields lists the request fields that the audit log records. It has an entry for each method
// that requires the "manage" or "admin" permission. Never list a field that can contain values,
// passwords or password hashes.
var auditFields = map[string]auth.AuditFields{
	pb.KV_Compact_FullMethodName: {"revision", "physical"},

	pb.Auth_AuthEnable_FullMethodName:           {},
	pb.Auth_AuthDisable_FullMethodName:          {},
	pb.Auth_AuthStatus_FullMethodName:           {},
	pb.Auth_UserAdd_FullMethodName:              {"name", "options.no_password"},
	pb.Auth_UserGet_FullMethodName:              {"name"},
	pb.Auth_UserList_FullMethodName:             {},
	pb.Auth_UserDelete_FullMethodName:           {"name"},
	pb.Auth_UserChangePassword_FullMethodName:   {"name"},
	pb.Auth_UserGrantRole_FullMethodName:        {"user", "role"},
	pb.Auth_UserRevokeRole_FullMethodName:       {"name", "role"},
	pb.Auth_RoleAdd_FullMethodName:              {"name"},
	pb.Auth_RoleGet_FullMethodName:              {"role"},
	pb.Auth_RoleList_FullMethodName:             {},
	pb.Auth_RoleDelete_FullMethodName:           {"role"},
	pb.Auth_RoleGrantPermission_FullMethodName:  {"name", "perm.permType", "perm.key", "perm.range_end"},
	pb.Auth_RoleRevokePermission_FullMethodName: {"role", "key", "range_end"},
}
