package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestReplacedNodeIsRemoved(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	options, nodes := three(t)
	c := connect(t, nodes[0], nodes[1])
	put(t, c, "a", "1")
	stop(nodes[2])

	// While access control is disabled, a dead node has no permissions to enforce.
	poll.Until(t, time.Minute, "a new user without a warning", func(ctx context.Context) error {
		name := fmt.Sprint("user", time.Now().UnixNano()) // an attempt may have an unknown outcome
		r, err := c.Access.CreateUser(ctx, &almanacv1.CreateUserRequest{User: &almanacv1.User{Name: name}})
		if r.GetPending() != "" {
			t.Fatal(r.GetPending())
		}
		return err
	})

	empty(t, options[2].DataDir)
	start(t, options[2])
	poll.Until(t, time.Minute, "a healthy cluster of three nodes", func(ctx context.Context) error {
		s, err := c.Cluster.Status(ctx)
		if err != nil || s.GetNodesTotal() != 3 || s.GetNodesAlive() != 3 || s.GetRangesBelowTarget() != 0 {
			return fmt.Errorf("%v, %v", s, err)
		}
		list, err := etcdStatus{memberOf(nodes[0])}.Members(ctx, false)
		if err != nil || len(list) != 3 || list[2].Node != 4 {
			return fmt.Errorf("etcd's members are %v, %v", list, err)
		}
		return nil
	})
}
