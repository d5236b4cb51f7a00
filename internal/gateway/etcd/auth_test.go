package etcd

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"google.golang.org/grpc/codes"
)

// authScript has calls, each after the name of the user who makes it, and what etcd answers. A key
// may have an end after a comma; 0 is the byte 0 and _ nothing.
var authScript = []struct{ user, call, want string }{
	{"_", "enable", "root user does not exist"},
	{"_", "user add root secret", ""},
	{"_", "user add root secret", "user name already exists"},
	{"_", "user add _ secret", "user name is empty"},
	{"_", "enable", "root user does not have root role"},
	{"_", "user grant root staff", "role name not found"},
	{"_", "role add root", ""},
	{"_", "role get root", "readwrite _,0;"},
	{"_", "user grant root root", ""},
	{"_", "user grant root root", ""},
	{"_", "user get root", "root"},
	{"_", "role add staff", ""},
	{"_", "role add staff", "role name already exists"},
	{"_", "role add _", "role name is empty"},
	{"_", "role get staff", ""},
	{"_", "role get none", "role name not found"},
	{"_", "role permit staff read a", ""},
	{"_", "role permit staff write a", ""}, // takes the place of the one before
	{"_", "role get staff", "write a;"},
	{"_", "role permit staff readwrite a", ""},
	{"_", "role permit staff read b,c", ""},
	{"_", "role permit staff read m,0", ""},
	{"_", "role permit staff write 0,0", ""},
	{"_", "role get staff", "write 0,0;readwrite a;read b,c;read m,0;"},
	{"_", "role permit staff read c,b", "invalid auth management"},
	{"_", "role permit staff read _", "invalid auth management"},
	{"_", "role permit none read a", "role name not found"},
	{"_", "role forbid staff b", "permission is not granted to the role"},
	{"_", "role forbid staff b,c", ""},
	{"_", "role forbid staff m,0", ""},
	{"_", "role forbid staff 0,0", ""},
	{"_", "role forbid none a", "role name not found"},
	{"_", "role get staff", "readwrite a;"},
	{"_", "user add ann pens", ""},
	{"_", "user add bob", ""},
	{"_", "user grant ann staff", ""},
	{"_", "user grant none staff", "user name not found"},
	{"_", "user passwd none x", "user name not found"},
	{"_", "user list", "ann bob root"},
	{"_", "login ann pens", "authentication is not enabled"},
	{"_", "enable", ""},

	{"_", "user list", "user name is empty"},
	{"_", "status", "user name is empty"},
	{"_", "get a", "user name is empty"},
	{"_", "login ann pencils", "authentication failed, invalid user ID or password"},
	{"_", "login none pens", "authentication failed, invalid user ID or password"},
	{"ann pens", "get a", ""},
	{"ann pens", "get b", "permission denied"},
	{"ann pens", "get a,b", "permission denied"},
	{"ann pens", "user get ann", "staff"},
	{"ann pens", "user get root", "permission denied"},
	{"ann pens", "role get staff", "readwrite a;"},
	{"ann pens", "role get root", "permission denied"},
	{"ann pens", "user list", "permission denied"},
	{"ann pens", "user passwd ann erasers", "permission denied"},
	{"root secret", "status", "true"},
	{"root secret", "enable", ""},
	{"root secret", "user passwd ann erasers", ""},
	{"_", "login ann pens", "authentication failed, invalid user ID or password"},
	{"ann erasers", "get a", ""},
	{"root secret", "user delete root", "invalid auth management"},
	{"root secret", "user revoke root root", "invalid auth management"},
	{"root secret", "role delete root", "invalid auth management"},
	{"root secret", "user revoke ann none", "role is not granted to the user"},
	{"root secret", "user revoke ann staff", ""},
	{"ann erasers", "get a", "permission denied"},
	{"root secret", "user grant ann root", ""},
	{"ann erasers", "user grant bob staff", ""},
	{"ann erasers", "get a,0", ""},
	{"root secret", "role delete staff", ""},
	{"root secret", "role delete staff", "role name not found"},
	{"root secret", "user get bob", ""},
	{"root secret", "role list", "root"},
	{"root secret", "user delete ann", ""},
	{"root secret", "user delete ann", "user name not found"},
	{"root secret", "disable", ""},
	{"_", "get b", ""},
	{"_", "status", "false"},
}

// asking makes calls of authScript.
type asking struct {
	auth pb.AuthClient
	kv   pb.KVClient
}

// key returns the parts of a key, or of a key and its end.
func key(text string) (first, end []byte) {
	a, b, _ := strings.Cut(strings.NewReplacer("0", "\x00", "_", "").Replace(text), ",")
	return []byte(a), []byte(b)
}

func (a asking) do(ctx context.Context, call string) (said string, err error) {
	words := append(strings.Fields(call), "", "", "", "")
	for i := range words[2:] {
		if words[2+i] == "_" {
			words[2+i] = ""
		}
	}
	what, name, more := words[0], words[2], words[3]
	if words[0] == "user" || words[0] == "role" {
		what += " " + words[1]
	}
	switch what {
	case "enable":
		_, err = a.auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
	case "disable":
		_, err = a.auth.AuthDisable(ctx, &pb.AuthDisableRequest{})
	case "status":
		var r *pb.AuthStatusResponse
		if r, err = a.auth.AuthStatus(ctx, &pb.AuthStatusRequest{}); err == nil {
			said = fmt.Sprint(r.Enabled)
		}
	case "login":
		_, err = a.auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: words[1], Password: name})
	case "get":
		first, end := key(words[1])
		_, err = a.kv.Range(ctx, &pb.RangeRequest{Key: first, RangeEnd: end})
	case "user add":
		_, err = a.auth.UserAdd(ctx, &pb.AuthUserAddRequest{
			Name: name, Password: more, Options: &authpb.UserAddOptions{NoPassword: more == ""},
		})
	case "user get":
		var r *pb.AuthUserGetResponse
		r, err = a.auth.UserGet(ctx, &pb.AuthUserGetRequest{Name: name})
		said = strings.Join(r.GetRoles(), " ")
	case "user list":
		var r *pb.AuthUserListResponse
		r, err = a.auth.UserList(ctx, &pb.AuthUserListRequest{})
		said = strings.Join(r.GetUsers(), " ")
	case "user delete":
		_, err = a.auth.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: name})
	case "user passwd":
		_, err = a.auth.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: name, Password: more})
	case "user grant":
		_, err = a.auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: more})
	case "user revoke":
		_, err = a.auth.UserRevokeRole(ctx, &pb.AuthUserRevokeRoleRequest{Name: name, Role: more})
	case "role add":
		_, err = a.auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name})
	case "role get":
		var r *pb.AuthRoleGetResponse
		r, err = a.auth.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: name})
		said = showPermissions(r.GetPerm())
	case "role list":
		var r *pb.AuthRoleListResponse
		r, err = a.auth.RoleList(ctx, &pb.AuthRoleListRequest{})
		said = strings.Join(r.GetRoles(), " ")
	case "role delete":
		_, err = a.auth.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: name})
	case "role permit":
		first, end := key(words[4])
		kind := authpb.Permission_Type(authpb.Permission_Type_value[strings.ToUpper(more)])
		_, err = a.auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{
			Name: name, Perm: &authpb.Permission{PermType: kind, Key: first, RangeEnd: end},
		})
	case "role forbid":
		first, end := key(more)
		_, err = a.auth.RoleRevokePermission(ctx,
			&pb.AuthRoleRevokePermissionRequest{Role: name, Key: first, RangeEnd: end})
	default:
		panic(call)
	}
	return said, err
}

func showPermissions(list []*authpb.Permission) string {
	var b strings.Builder
	for _, p := range list {
		fmt.Fprintf(&b, "%s %s", strings.ToLower(p.PermType.String()), p.Key)
		if len(p.Key) == 0 {
			b.WriteString("_")
		}
		if len(p.RangeEnd) > 0 {
			fmt.Fprintf(&b, ",%s", p.RangeEnd)
		}
		b.WriteString(";")
	}
	return strings.ReplaceAll(b.String(), "\x00", "0")
}

// follow makes the calls of authScript.
func follow(t *testing.T, conn *grpc.ClientConn) {
	a := asking{pb.NewAuthClient(conn), pb.NewKVClient(conn)}
	for i, step := range authScript {
		ctx := t.Context()
		if user, password, proved := strings.Cut(step.user, " "); proved {
			r, err := a.auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: password})
			if err != nil {
				t.Fatalf("%d: %s can't log in: %v", i, step.user, err)
			}
			ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, r.Token)
		}
		said, err := a.do(ctx, step.call)
		if err != nil {
			said = strings.TrimPrefix(status.Convert(err).Message(), "etcdserver: ")
		}
		if said != step.want {
			t.Errorf("%d: %s: %s says %q, want %q", i, step.user, step.call, said, step.want)
		}
		if known := (rpctypes.EtcdError{}); err != nil && !errors.As(rpctypes.Error(err), &known) {
			t.Errorf("%d: %s: etcd's clients don't know the error %v", i, step.call, err)
		}
	}
}

// TestAuth exercises every method of etcd's Auth service.
func TestAuth(t *testing.T) {
	a := newFakeAccess()
	follow(t, newRigWith(t, Options{Authorizer: a.guard, Access: a}).conn)
}

// TestAuthExpectationsHoldForEtcd checks that etcd itself gives the responses that TestAuth
// expects.
func TestAuthExpectationsHoldForEtcd(t *testing.T) { follow(t, startEtcd(t)) }

// Grants that etcd's model cannot express are preserved, and are hidden from etcd clients.
func TestPermissionsLeaveOtherGrantsAlone(t *testing.T) {
	a := newFakeAccess()
	conn := newRigWith(t, Options{Authorizer: a.guard, Access: a}).conn
	grants, err := rbac.ParseAll([]string{
		"publish:mail", "read:default/*", "read:shop/a", "view", "write:default/[a,m)",
	})
	if err != nil {
		t.Fatal(err)
	}
	a.book.Roles["staff"] = &rbac.Role{Name: "staff", Grants: grants}
	ask := asking{auth: pb.NewAuthClient(conn)}
	for _, step := range []struct{ call, want string }{
		{"role get staff", "read 0,0;write a,m;"},
		{"role forbid staff 0,0", ""},
		{"role permit staff readwrite a,m", ""},
		{"role get staff", "readwrite a,m;"},
	} {
		if said, err := ask.do(t.Context(), step.call); err != nil || said != step.want {
			t.Errorf("%s: %q, %v", step.call, said, err)
		}
	}
	if got := fmt.Sprint(a.book.Roles["staff"].Grants); got !=
		"[read:default/[a,m) read:shop/a write:default/[a,m) publish:mail view]" {
		t.Error(got)
	}
}

// A password hash made by etcd is also valid in Almanac.
func TestHashedPassword(t *testing.T) {
	a := newFakeAccess()
	auth := pb.NewAuthClient(newRigWith(t, Options{Authorizer: a.guard, Access: a}).conn)
	hash, err := bcrypt.GenerateFromPassword([]byte("pens"), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	for hashed, ok := range map[string]bool{base64.StdEncoding.EncodeToString(hash): true, "pens": false, "?": false} {
		if _, err := auth.UserAdd(t.Context(),
			&pb.AuthUserAddRequest{Name: "ann", HashedPassword: hashed}); (err == nil) != ok {
			t.Errorf("%s: %v", hashed, err)
		}
	}
	if _, err := a.LogInForAnHour(t.Context(), "ann", "pens"); err != nil {
		t.Error(err)
	}
}

// clientv3 logs in whenever it reopens a stream, and ends its watches after any other code.
func TestBlockedLoginMayBeRetried(t *testing.T) {
	a := newFakeAccess()
	r := newRigWith(t, Options{Authorizer: a.guard, Access: a})
	_, err1 := r.cli.UserAdd(r.ctx(), "root", "secret")
	_, err2 := r.cli.UserGrantRole(r.ctx(), "root", "root")
	if _, err := r.cli.AuthEnable(r.ctx()); errors.Join(err1, err2, err) != nil {
		t.Fatal(err1, err2, err)
	}
	_, err := pb.NewAuthClient(r.conn).Authenticate(r.ctx(), &pb.AuthenticateRequest{Name: "blocked"})
	if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "blocked") {
		t.Errorf("got %v", err)
	}
}

// A client that has a password and connected while access control was disabled keeps working after
// access control is enabled.
func TestClientLogsInOnceAuthIsEnabled(t *testing.T) {
	a := newFakeAccess()
	r := newRigWith(t, Options{Authorizer: a.guard, Access: a})
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"passthrough:///almanac"}, DialOptions: r.dial, Context: r.ctx(), Username: "root",
		Password: "secret",
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Put(r.ctx(), "a", "1"); err != nil {
		t.Fatal(err)
	}
	ask := asking{auth: pb.NewAuthClient(r.conn)}
	for _, call := range []string{"user add root secret", "user grant root root", "enable"} {
		if _, err := ask.do(r.ctx(), call); err != nil {
			t.Fatal(call, err)
		}
	}
	if _, err := c.Put(r.ctx(), "a", "2"); err != nil {
		t.Error(err)
	}
}
