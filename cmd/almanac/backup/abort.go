package backup

import (
	"context"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// abortTimeout is the extra time that `almanac restore --abort` gets beyond the request timeout.
// The command is slow because it deletes keyspaces and topics one by one.
const abortTimeout = 10 * time.Minute

// abortRestores discards the data of all unfinished restores, and ends the cluster's wait for one.
func abortRestores(ctx context.Context, a *cli.App, c *client.Client, confirmed bool) error {
	status, err := clusterStatus(ctx, c)
	if err != nil {
		return err
	}
	awaited := status.GetAwaitsRestore()
	action := "aborting all unfinished restores"
	if awaited {
		action = "opening the cluster to applications without a restore"
	}
	if err := a.Confirm(confirmed, false, action); err != nil {
		return err
	}
	ctx, cancel := a.ExtendTimeout(ctx, abortTimeout)
	defer cancel()
	response, err := c.Backups.Load(ctx, &almanacv1.BackupsLoadRequest{Abort: true})
	if err != nil {
		return err
	}
	var list []*cli.Record
	for _, o := range response.GetAborted().GetOwners() {
		kind := "keyspace"
		if o.GetTopic() != "" {
			kind = "topic"
		}
		list = append(list, (&cli.Record{}).Str("kind", kind).Str("discarded", o.GetKeyspace()+o.GetTopic()))
	}
	if awaited {
		fmt.Fprintln(a.Err, waitEnded)
	} else if len(list) == 0 {
		fmt.Fprintln(a.Err, "there is no unfinished restore")
	}
	return a.List(list)
}
