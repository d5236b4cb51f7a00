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
		Short:   "Show the locks of transactions that are being committed",
		Long: `Show the locks of transactions that are being committed, the oldest first. A transaction over
several ranges locks what it writes for some milliseconds, and others wait meanwhile. If the
node that commits it dies, the other nodes end it after about a second.

The primary range records how the transaction ends. The state is what that range knows:

beginning  nothing yet
prepared   it may still end in any way
committed  and aborted: the lock is about to go
unknown    the range does not answer

A lock stays if ranges that take part in the transaction do not answer. After 10 s the last
column names them: bring their nodes back.`,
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
					fmt.Fprintf(a.Err, "these are the oldest %d of %d locks\n", n, found.GetTotal())
				}
				for _, n := range found.GetMissingNodeIds() {
					fmt.Fprintf(a.Err, "locks in ranges that node %d leads are missing, because it did not answer\n", n)
				}
				return nil
			})
		},
	}
	cmd.Flags().StringVar(&request.Keyspace, "keyspace", "", "only locks in this keyspace")
	cmd.Flags().StringVar(&request.Topic, "topic", "", "only locks in this topic")
	cmd.Flags().Uint64Var(&request.RangeId, "range", 0, "only locks in this range")
	cmd.Flags().Uint32Var(&request.Limit, "limit", 0,
		"only so many; 0 means as many as a node tells at once, which is 256")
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
