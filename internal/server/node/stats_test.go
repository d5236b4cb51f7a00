package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// Every node can report the activity of all nodes, and the consumer groups that lag on them.
func TestOverviewOfAllNodes(t *testing.T) {
	t.Parallel()
	nodes, c := chained(t)
	if _, err := c.Events.CreateTopic(poll.Context(t, 20*time.Second), "calls",
		client.TopicOptions{Partitions: 6}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Groups.Create(poll.Context(t, 20*time.Second),
		&almanacv1.GroupsCreateRequest{Topic: "calls", Group: "me"}); err != nil {
		t.Fatal(err)
	}
	due := make([]client.NewEvent, 30)
	if _, err := c.Events.Publish(poll.Context(t, 20*time.Second), "calls", due...); err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		one := connect(t, n)
		poll.Until(t, 20*time.Second, "the whole overview", func(ctx context.Context) error {
			r, err := one.Cluster.Overview(ctx)
			if err != nil {
				return err
			}
			if len(r.Groups) != 1 || r.Groups[0].Lag != uint64(len(due)) || len(r.Nodes) != len(nodes) ||
				len(r.Missing) > 0 || len(r.Series) == 0 {
				return fmt.Errorf("it is %v", r)
			}
			return nil
		})
	}
}
