package localcluster

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
)

// Form waits until all nodes of a new cluster accept connections, and then initializes the cluster.
// It opens a client with the function `dial`, and returns that client. The client is configured to
// keep retrying for longer than a leader election takes.
func (c *Cluster) Form(
	ctx context.Context, dial func(context.Context, client.Options) (*client.Client, error),
) (*client.Client, error) {
	if err := Until(ctx, "the nodes to accept connections", func() (bool, error) {
		for _, n := range c.Nodes {
			if !n.Running() {
				return false, fmt.Errorf("node %d exited: %s", n.Index, n.LogTail(800))
			}
			if !n.AcceptsConnections() {
				return false, nil
			}
		}
		return true, nil
	}); err != nil {
		return nil, err
	}
	cl, err := dial(ctx, client.Options{Endpoints: strings.Split(c.Endpoints(), ","), RetryFor: time.Minute})
	if err != nil {
		return nil, err
	}
	if len(c.Nodes) > 1 {
		if _, err := cl.Cluster.Init(ctx); err != nil {
			_ = cl.Close()
			return nil, err
		}
	}
	return cl, nil
}

// Until polls the function `ok` until it returns true or an error, or until ctx is done. The text
// `what` describes the condition, and appears in the timeout error.
func Until(ctx context.Context, what string, ok func() (bool, error)) error {
	for {
		done, err := ok()
		if done || err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("waiting for %s: %w", what, ctx.Err())
		case <-time.After(50 * time.Millisecond):
		}
	}
}
