package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
)

// ProtocolChange holds the flags that switch a keyspace or topic to another replication protocol.
type ProtocolChange struct {
	To string
	WaitFlags
}

// Flags adds the --protocol flag to cmd, along with the flags for waiting until the switch is
// complete.
func (p *ProtocolChange) Flags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&p.To, "protocol", "",
		"switch to this replication protocol: \"raft\" or \"chain\" (chain replication)")
	p.WaitFlags.Flags(cmd)
}

// ProtocolProgress is the progress of a switch to another replication protocol. Ranges is the total
// number of ranges, and Left is the number that have not switched yet.
type ProtocolProgress struct {
	Protocol     string
	Ranges, Left uint32
}

// Show prints the progress of the protocol change until all ranges have switched, and then prints
// the result. It starts with the progress in `now`, and calls `poll` for updates.
func (p *ProtocolChange) Show(
	ctx context.Context, a *App, kind, name string, now ProtocolProgress,
	poll func(context.Context) (ProtocolProgress, error),
) error {
	if err := p.Until(ctx, a, "see almanac "+kind+" describe", func(ctx context.Context) (string, bool, error) {
		next, err := poll(ctx)
		if err == nil {
			now = next
		}
		return fmt.Sprintf("%d of %d ranges have yet to switch to %s",
			now.Left, now.Ranges, now.Protocol), now.Left == 0, err
	}); err != nil {
		return err
	}
	if a.confirmsInOneLine() {
		return a.Changed(nil, "updated %s %s (%d of %d ranges use %s)",
			kind, name, now.Ranges-now.Left, now.Ranges, now.Protocol)
	}
	r := &Record{}
	r.Str(kind, name).Str("protocol", now.Protocol).Num("ranges", int64(now.Ranges))
	return a.Details(r.Num("changed", int64(now.Ranges-now.Left)).Num("left", int64(now.Left)))
}
