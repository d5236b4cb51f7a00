package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// refreshInterval is how often top polls the cluster. Nodes update their statistics once per
// second.
const refreshInterval = time.Second

// NewTopCommand returns the `almanac top` command.
func NewTopCommand(a *cli.App) *cobra.Command {
	var by string
	var count int
	cmd := &cobra.Command{
		Use:     "top",
		Example: "almanac top --by lag\nalmanac top --count 1",
		Short:   "Show a live view of cluster problems, node load and consumer lag",
		Long: `Show a live view of cluster problems, node load and consumer lag. On a terminal, the view
refreshes every second until you press Ctrl-C. If the output is not a terminal, each refresh is
printed as one line of JSON.

A node's load is shown in operations per second, averaged over the last ten seconds. Each write,
read, published event and delivered event counts as one operation.

The view also lists the consumer groups that are furthest behind, measured by the age of their
oldest unprocessed event.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			order, ok := topOrders[by]
			switch {
			case !ok:
				return cli.Usagef("--by must be ops, bytes or lag, not %q", by)
			case count < 0:
				return cli.Usagef("--count must not be negative")
			}
			lines := a.JSON() || !cli.IsTerminal(a.Out)
			return a.With(cmd.Context(), func(c *client.Client) error {
				return top(cmd.Context(), a, c, order, count, lines)
			})
		},
	}
	cmd.Flags().StringVar(&by, "by", "ops",
		"sort the nodes by \"ops\" (operations per second), \"bytes\" (data size) or \"lag\" (events waiting for "+
			"consumers)")
	cmd.Flags().IntVar(&count, "count", 0, "exit after this many refreshes; 0 means no limit")
	return cmd
}

// topOrders maps each value of --by to the sort key of a node. Nodes are sorted in descending
// order.
var topOrders = map[string]func(*almanacv1.NodeOverview) float64{
	"ops":   operations,
	"bytes": func(n *almanacv1.NodeOverview) float64 { return float64(n.GetNode().GetBytes()) },
	"lag":   func(n *almanacv1.NodeOverview) float64 { return float64(n.GetWaiting()) },
}

// rates lists the kinds of operation that count toward a node's operations per second, each with
// its metric.
var rates = []struct{ name, metric string }{
	{"writes", "almanac_writes_total"}, {"reads", "almanac_reads_total"},
	{"published", "almanac_events_published_total"}, {"delivered", "almanac_events_delivered_total"},
}

func operations(n *almanacv1.NodeOverview) (sum float64) {
	for _, r := range rates {
		sum += n.GetNow()[r.metric]
	}
	return sum
}

// top refreshes the display `count` times. If count is 0, it runs until ctx is done. Unless it
// prints lines of JSON, top tolerates outages once one refresh has succeeded, and keeps showing the
// last data.
func top(
	ctx context.Context, a *cli.App, c *client.Client, order func(*almanacv1.NodeOverview) float64, count int,
	lines bool,
) error {
	var last *almanacv1.OverviewResponse
	var lastErr error
	tick := time.NewTicker(refreshInterval)
	defer tick.Stop()
	for shown := 1; ; shown++ {
		now, err := c.Cluster.Overview(ctx)
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil && (last == nil || lines):
			return err
		// After the first rejection, a client with a password logs in again.
		case isUnauthenticated(err) && isUnauthenticated(lastErr):
			return err
		case err == nil:
			last = now
			slices.SortStableFunc(now.Nodes, func(a, b *almanacv1.NodeOverview) int {
				return cmp.Compare(order(b), order(a))
			})
		}
		lastErr = err
		if lines {
			err = a.EmitJSON(topRecord(last))
		} else {
			err = a.Frame(topLines(last, err))
		}
		if err != nil || shown == count {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

func isUnauthenticated(err error) bool { return client.ReasonOf(err) == client.ReasonUnauthenticated }

// topLines returns the lines of one screen of `almanac top`. If refreshErr is set, the last refresh
// failed, and o holds older data.
func topLines(o *almanacv1.OverviewResponse, refreshErr error) []string {
	s := o.GetStatus()
	lines := []string{
		fmt.Sprintf("%s   nodes up: %d of %d   topics: %d",
			cli.ClockText(o.GetMadeMs(), time.Local), s.GetNodesAlive(), s.GetNodesTotal(), o.GetTopicsTotal()), "",
	}
	if refreshErr != nil {
		lines = append(lines, "No node responds: "+cli.Printable([]byte(refreshErr.Error())), "")
	}
	if len(o.GetProblems()) == 0 {
		lines = append(lines, "No problems need attention.")
	}
	for _, p := range o.GetProblems() {
		lines = append(lines, "! "+cli.Printable([]byte(p.GetText())))
	}
	for _, m := range o.GetMissing() {
		lines = append(lines, "? "+cli.Printable([]byte(m)))
	}
	lines = append(append(lines, ""), cli.Lines(nodeRecords(o))...)
	if groups := cli.Lines(groupRecords(o)); groups != nil {
		lines = append(append(lines, ""), groups...)
	}
	return lines
}

func topRecord(o *almanacv1.OverviewResponse) *cli.Record {
	var problems []string
	for _, p := range o.GetProblems() {
		problems = append(problems, p.GetText())
	}
	r := (&cli.Record{}).Num("made_ms", o.GetMadeMs()).Texts("problems", problems, "; ").
		Texts("missing", o.GetMissing(), "; ")
	return r.Objects("nodes", "", nodeRecords(o)).Objects("groups", "", groupRecords(o))
}

func nodeRecords(o *almanacv1.OverviewResponse) (list []*cli.Record) {
	for _, n := range o.GetNodes() {
		r := (&cli.Record{}).Num("node_id", int64(n.GetNode().GetNodeId())).Named("node").
			Str("state", n.GetNode().GetState())
		r.Float("ops", operations(n), 1).Named("ops/s")
		for _, x := range rates {
			r.Float(x.name, n.GetNow()[x.metric], 1).Named(x.name + "/s")
		}
		r.Num("bytes", int64(n.GetNode().GetBytes())).As("size", cli.ByteCount(n.GetNode().GetBytes()))
		r.Num("free_bytes", int64(n.GetNode().GetFreeBytes())).As("free", cli.ByteCount(n.GetNode().GetFreeBytes()))
		list = append(list, r.Num("lag", int64(n.GetWaiting())))
	}
	return list
}

func groupRecords(o *almanacv1.OverviewResponse) (list []*cli.Record) {
	for _, g := range o.GetGroups() {
		r := (&cli.Record{}).Str("topic", g.GetTopic()).Str("group", g.GetGroup())
		r.Str("state", cli.EnumText(g.GetState(), "GROUP_STATE_")).Num("lag", int64(g.GetLag()))
		r.Num("oldest_ms", g.GetOldestMs()).
			As("oldest waits", cli.SpanText(time.Duration(max(0, o.GetMadeMs()-g.GetOldestMs()))*time.Millisecond))
		list = append(list, r.Num("retrying", int64(g.GetRetrying())).Num("dead", int64(g.GetDead())))
	}
	return list
}
