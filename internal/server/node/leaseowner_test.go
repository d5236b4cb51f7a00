package node

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestRecreatedUserDoesNotOwnTheOldUsersLeases(t *testing.T) {
	t.Parallel()
	grants := []string{"write:default/ann*"}
	s := startSecured(t, map[string][]string{"ann": grants})
	root, leases := showing(t, s.Node, s.secrets["root"]), pb.NewLeaseClient(s.conn)
	use := func(id int64, want codes.Code) {
		t.Helper()
		_, err := pb.NewKVClient(s.conn).Put(s.as("ann"), &pb.PutRequest{Key: []byte("ann"), Lease: id})
		wantCode(t, "attaching a key", err, want)
		_, err = leases.LeaseTimeToLive(s.as("ann"), &pb.LeaseTimeToLiveRequest{ID: id})
		wantCode(t, "inspecting the lease", err, want)
		stream, err := leases.LeaseKeepAlive(s.as("ann"))
		if err != nil || stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) != nil {
			t.Fatal(err)
		}
		if r, err := stream.Recv(); err != nil || (r.TTL > 0) != (want == codes.OK) {
			t.Errorf("renewing lease %d: %v, %v", id, r, err)
		}
	}
	for id := int64(1); id <= 2; id++ {
		_, err := leases.LeaseGrant(s.as("ann"), &pb.LeaseGrantRequest{ID: id, TTL: 600})
		wantCode(t, "granting a lease", err, codes.OK)

		_, err = root.Access.AlterUser(s.ctx, &almanacv1.AlterUserRequest{Name: "ann", Revoke: true})
		wantCode(t, "revoking the user's credentials", err, codes.OK)
		s.secrets["ann"] = tokenFor(s.ctx, t, root, "rotated", "ann")
		use(id, codes.OK)

		_, err = root.Access.DeleteUser(s.ctx, "ann")
		wantCode(t, "deleting the user", err, codes.OK)
		_, err = root.Access.CreateUser(s.ctx, &almanacv1.CreateUserRequest{User: &almanacv1.User{Name: "ann", Grants: grants}})
		wantCode(t, "creating the user again", err, codes.OK)
		s.secrets["ann"] = tokenFor(s.ctx, t, root, "ann", "ann")
		use(id, codes.PermissionDenied)
	}
}
