package node

import (
	"context"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// An acknowledged permission change is immediately in force on every node.
func TestPermissionChangesApplyOnAllNodes(t *testing.T) {
	t.Parallel()
	options := joined(t, 3)
	var nodes []*Node
	for _, o := range options {
		nodes = append(nodes, start(t, o))
	}
	ctx := poll.Context(t, 40*time.Second)
	anybody := connect(t, nodes...)
	poll.Until(t, 20*time.Second, "a cluster", func(ctx context.Context) error {
		_, err := anybody.Cluster.Init(ctx)
		return err
	})
	put(t, anybody, "a", "one")
	if _, err := anybody.Access.CreateUser(ctx, &almanacv1.CreateUserRequest{
		User: &almanacv1.User{Name: "ann", Grants: []string{"read:default/a"}},
	}); err != nil {
		t.Fatal(err)
	}
	root, ann := tokenFor(ctx, t, anybody, "roots", "root"), tokenFor(ctx, t, anybody, "ann's", "ann")
	ruler := showing(t, nodes[0], root)
	if r, err := ruler.Access.Set(ctx, true); err != nil || r.GetPending() != "" {
		t.Fatal(r, err)
	}
	for _, n := range nodes {
		_, err := showing(t, n, "").KV.Get(ctx, []byte("a"))
		wantReason(t, "anybody reads", err, unproved)
		wantValue(t, showing(t, n, ann), "a", "one")
	}
	if r, err := ruler.Access.DeleteUser(ctx, "ann"); err != nil || r.GetPending() != "" {
		t.Fatal(r, err)
	}
	for _, n := range nodes {
		_, err := showing(t, n, ann).KV.Get(ctx, []byte("a"))
		wantReason(t, "a deleted user reads", err, unproved)
	}
}
