package cluster

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// endpointConnectTimeout limits the wait for each further endpoint, so that a dead node hardly
// delays the status. It allows for three round trips of 600 ms.
const endpointConnectTimeout = 2 * time.Second

// checkEndpoints returns an error if the command's endpoints belong to different clusters. A
// client's own comparison misses distant nodes and those of 0.5.0, so this function asks each for
// its status. It ignores those that do not answer or belong to no cluster.
func checkEndpoints(ctx context.Context, a *cli.App) error {
	endpoints := a.Options(a.Endpoints).Endpoints
	if len(endpoints) < 2 {
		return nil
	}
	clusters := make([]string, len(endpoints))
	var asking sync.WaitGroup
	for i, endpoint := range endpoints {
		asking.Go(func() { clusters[i] = clusterAt(ctx, a, endpoint) })
	}
	asking.Wait()
	var firsts []string // describes the first endpoint of each cluster
	seen := map[string]bool{"": true}
	for i, id := range clusters {
		if !seen[id] {
			seen[id] = true
			firsts = append(firsts, fmt.Sprintf("%s is in cluster %s", endpoints[i], cli.Printable([]byte(id))))
		}
	}
	if len(firsts) < 2 {
		return nil
	}
	return &client.Error{
		Reason:  "wrong_cluster",
		Message: "the endpoints belong to different clusters: " + strings.Join(firsts, ", and "),
		Remedy: "correct --endpoints; if a node has formed its own cluster by mistake, save any data that you need " +
			"from it, and start it with another, empty --data-dir and --join",
	}
}

// clusterAt returns the ID of an endpoint's cluster, or "" if that is unknown.
func clusterAt(ctx context.Context, a *cli.App, endpoint string) string {
	o := a.Options([]string{endpoint})
	o.ConnectFor = min(o.ConnectFor, endpointConnectTimeout)
	o.RetryFor = -1
	o.Trying, o.Warn = nil, nil
	c, err := a.Dial(ctx, o)
	if err != nil {
		return ""
	}
	defer func() { _ = c.Close() }()
	status, _ := c.Cluster.Status(ctx)
	return status.GetClusterId()
}
