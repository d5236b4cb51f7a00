package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
)

// ProtocolChange is the change of a keyspace or topic to another protocol, as flags ask for it.
type ProtocolChange struct {
	To string
	WaitFlags
}

// Flags adds the flags that ask for the change and say how long to wait for it.
func (p *ProtocolChange) Flags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&p.To, "protocol", "", "change how its ranges replicate: raft, or chain")
	p.WaitFlags.Flags(cmd)
}

// ProtocolProgress is how far a change of protocol is.
type ProtocolProgress struct {
	Protocol     string
	Ranges, Left uint32
}

// Show shows how far the change is, until all ranges have followed. now is its state, and look
// returns later ones.
func (p *ProtocolChange) Show(
	ctx context.Context, a *App, kind, name string, now ProtocolProgress, poll func(context.Context) (ProtocolProgress, error),
) error {
	if err := p.Until(ctx, a, "see almanac "+kind+" describe", func(ctx context.Context) (string, bool, error) {
		next, err := poll(ctx)
		if err == nil {
			now = next
		}
		return fmt.Sprintf("%d of %d ranges still change to %s", now.Left, now.Ranges, now.Protocol), now.Left == 0, err
	}); err != nil {
		return err
	}
	r := &Record{}
	r.Str(kind, name).Str("protocol", now.Protocol).Num("ranges", int64(now.Ranges))
	return a.Details(r.Num("changed", int64(now.Ranges-now.Left)).Num("left", int64(now.Left)))
}
