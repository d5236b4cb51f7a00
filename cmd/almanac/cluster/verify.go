package cluster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newVerifyCommand(a *cli.App) *cobra.Command {
	var patience time.Duration
	cmd := &cobra.Command{
		Use:     "verify",
		Example: "almanac cluster verify",
		Short:   "Verify the checksums of all files on all nodes",
		Long: `Verify the checksums of all files on all nodes, at full speed. Each node also does this by itself,
slowly, once a week.

A node that finds corruption exits, and repairs itself when it is started again. The command waits for
that, and fails if a replica stays damaged or missing, or a node does not respond.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				nodes, err := verify(cmd.Context(), a, c, patience)
				if err != nil {
					return err
				}
				return reportVerification(a, nodes)
			})
		},
	}
	cmd.Flags().DurationVar(&patience, "wait", time.Minute,
		"how long to wait for a node or a repair that makes no progress")
	return cmd
}

// verify polls until all nodes are verified and sound, or nothing has changed for the given time.
func verify(
	ctx context.Context, a *cli.App, c *client.Client, patience time.Duration,
) ([]*almanacv1.NodeVerification, error) {
	id, last, changed, shown := rand.Uint64(), "", time.Now(), time.Now()
	noted := make(map[uint64]bool)
	for {
		nodes, err := c.Cluster.Verify(ctx, id)
		// The only endpoint may be the node that restarts.
		if err != nil && (last == "" || time.Since(changed) > patience || ctx.Err() != nil) {
			return nil, err
		}
		var verified, total uint64
		sound, damaged := 0, 0
		for _, n := range nodes {
			verified, total = verified+n.GetVerifiedBytes(), total+n.GetTotalBytes()
			damaged += len(n.GetDamagedRanges())
			if (n.GetError() != "" || len(n.GetDamagedRanges()) > 0) && !noted[n.GetNodeId()] {
				noted[n.GetNodeId()] = true
				a.Note(fmt.Sprintf("node %d is down, damaged or rebuilding; check its log and its disk", n.GetNodeId()))
			}
			if n.GetDone() && len(n.GetDamagedRanges()) == 0 {
				sound++
			}
		}
		text := fmt.Sprintf("verified %d of %d MiB; %d of %d nodes are sound; %d replicas are damaged",
			verified>>20, total>>20, sound, len(nodes), damaged)
		if err == nil && text != last {
			last, changed = text, time.Now()
		}
		if err == nil && (sound == len(nodes) || time.Since(changed) > patience) {
			return nodes, nil
		}
		if time.Since(shown) >= 2*time.Second && changed.After(shown) {
			a.Note(last)
			shown = time.Now()
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(200 * time.Millisecond):
		}
	}
}

// reportVerification lists the nodes, and returns an error unless all are sound.
func reportVerification(a *cli.App, nodes []*almanacv1.NodeVerification) error {
	var records []*cli.Record
	var faults []string
	for _, n := range nodes {
		result := "sound"
		switch {
		case n.GetError() != "":
			result = "unverified"
			faults = append(faults, fmt.Sprintf("node %d was not verified: %s", n.GetNodeId(), n.GetError()))
		case len(n.GetDamagedRanges()) > 0:
			result = "damaged"
			faults = append(faults, fmt.Sprintf("node %d has damaged replicas", n.GetNodeId()))
		case !n.GetDone():
			result = "unverified"
			faults = append(faults, fmt.Sprintf("node %d has made no progress; see its log", n.GetNodeId()))
		}
		records = append(records, (&cli.Record{}).Node("node_id", n.GetNodeId()).Str("result", result).
			Num("verified_bytes", int64(n.GetVerifiedBytes())).List("damaged_ranges", n.GetDamagedRanges()))
	}
	if err := a.List(records); err != nil || len(faults) == 0 {
		return err
	}
	return &client.Error{
		Reason: client.ReasonUnavailable, Message: strings.Join(faults, "; "),
		Remedy: "start the nodes that have exited, and see `almanac cluster status`",
	}
}
