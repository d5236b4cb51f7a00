package cluster

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newLocksCommand(a *cli.App) *cobra.Command {
	var request almanacv1.LocksRequest
	cmd := &cobra.Command{
		Use:     "locks",
		Example: "almanac cluster locks\nalmanac cluster locks --keyspace shop --range 7",
		Short:   "List the locks held by committing transactions",
		Long: `List the locks held by committing transactions, oldest first.

A transaction that spans several ranges (shards) uses two-phase commit. While it commits, it
locks the keys that it writes, normally for a few milliseconds. Other requests for those keys
wait. If the node that coordinates the commit dies, other nodes commit or abort the transaction
after about a second.

Each transaction records its outcome in one of its ranges, called the primary range. The STATE
column shows the state of the transaction in that range:
  beginning  nothing is recorded yet
  prepared   the transaction may still commit or abort
  committed  the transaction has committed, and the lock is about to be released
  aborted    the transaction has aborted, and the lock is about to be released
  unknown    the primary range does not respond

A lock cannot be released while any range in its transaction is unavailable. For locks older
than 10 seconds, the last column lists the unavailable ranges. To release such a lock, bring the
nodes of those ranges back online.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				found, err := c.Cluster.Locks(cmd.Context(), &request)
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(found.GetLocks()))
				for i, l := range found.GetLocks() {
					records[i] = lockRecord(l)
				}
				if err := a.List(records); err != nil {
					return err
				}
				if n := len(records); uint64(n) < found.GetTotal() {
					fmt.Fprintf(a.Err, "showing the oldest %d of %d locks\n", n, found.GetTotal())
				}
				for _, n := range found.GetMissingNodeIds() {
					fmt.Fprintf(a.Err, "node %d did not respond, so locks in the ranges that it leads are not shown\n",
						n)
				}
				return nil
			})
		},
	}
	cmd.Flags().StringVar(&request.Keyspace, "keyspace", "", "list only locks in this keyspace")
	cmd.Flags().StringVar(&request.Topic, "topic", "", "list only locks in this topic")
	cmd.Flags().Uint64Var(&request.RangeId, "range", 0, "list only locks in the range with this ID")
	cmd.Flags().Uint32Var(&request.Limit, "limit", 0,
		"maximum number of locks to list; 0 means the server's maximum of 256")
	return cmd
}

func lockRecord(l *almanacv1.Lock) *cli.Record {
	r := &cli.Record{}
	r.Num("range_id", int64(l.GetRangeId())).Named("range").Str("kind", l.GetKind())
	r.Str("keyspace", l.GetKeyspace()).Bytes("key", l.GetKey()).Str("id", l.GetId()).Named("transaction")
	r.Num("held_ms", l.GetHeldMs()).As("held", cli.SpanText(time.Duration(l.GetHeldMs())*time.Millisecond))
	r.Num("primary_range_id", int64(l.GetPrimaryRangeId())).Named("primary range").Str("state", l.GetState())
	return r.List("waits_for", l.GetWaitsFor()).Named("waits for ranges")
}
