package grpcapi

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// notFinalized stands for a cluster that can still be rolled back.
type notFinalized struct{ Upgrades }

func (notFinalized) Level(context.Context, uint32) (uint32, error) { return command.MinLevel, nil }

func TestNewAccessRecordsWaitForTheFinalization(t *testing.T) {
	rules := rbac.Rules{On: true, Changes: 1, Secrets: []rbac.Secret{{MadeMS: 1}}}
	root := &rbac.User{Name: rbac.Root, Password: []byte("hash")}
	r := &routes{book: rbac.NewSnapshot(rules, []*rbac.User{root, {Name: "ann"}}, []*rbac.Role{{Name: "staff"}}, nil)}
	o := with(r, Options{Cluster: testCluster, Node: node{}, Authorizer: authorizerGranting(t)})
	o.Upgrades = notFinalized{}
	o.Authorizer.Install(r.book, 1)
	token, err := auth.Sign(r.book, rbac.Root, "id", 1, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	conn := dial(t, New(o))
	ctx := metadata.NewOutgoingContext(testContext(t), showing(token))
	access, backups := almanacv1.NewAccessClient(conn), almanacv1.NewBackupsClient(conn)
	wantRefusal := func(_ any, err error) {
		t.Helper()
		if status.Code(err) != codes.Unimplemented || !strings.Contains(err.Error(), "until its upgrade is finalized") {
			t.Errorf("got %v", err)
		}
	}
	grants := []string{"inspect:mail"}
	wantRefusal(access.CreateUser(ctx, &almanacv1.CreateUserRequest{User: &almanacv1.User{Name: "a", Grants: grants}}))
	wantRefusal(access.AlterUser(ctx, &almanacv1.AlterUserRequest{Name: "ann", Grants: grants}))
	wantRefusal(access.CreateRole(ctx, &almanacv1.CreateRoleRequest{Role: &almanacv1.Role{Name: "a", Grants: grants}}))
	wantRefusal(access.AlterRole(ctx, &almanacv1.AlterRoleRequest{Name: "staff", Grants: grants}))
	wantRefusal(access.CreateToken(ctx,
		&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: "a", User: "ann", Grants: grants}}))
	saved := catalogue.UserTable.Encode(&rbac.User{Name: "a", Grants: []rbac.Grant{rbac.OnTopic(rbac.Inspect, "mail")}})
	for _, check := range []bool{true, false} {
		wantRefusal(backups.Load(ctx, &almanacv1.BackupsLoadRequest{Users: [][]byte{saved}, Check: check}))
	}
	wantRefusal(access.Logout(ctx, &almanacv1.LogoutRequest{}))
	if r.asked != nil {
		t.Errorf("the node has sent %+v", r.asked)
	}
	_, err = access.AlterUser(ctx, &almanacv1.AlterUserRequest{Name: "ann", Grants: []string{"subscribe:mail"}})
	if err != nil {
		t.Errorf("a grant of the last release: %v", err)
	}
}
