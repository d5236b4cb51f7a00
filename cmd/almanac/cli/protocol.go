package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
)

// Passage is the change of a keyspace or topic to another protocol, as flags ask for it.
type Passage struct {
	To string
	Waiting
}

// Flags adds the flags that ask for the change and say how long to wait for it.
func (p *Passage) Flags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&p.To, "protocol", "", "change how its ranges replicate: raft, or chain")
	p.Waiting.Flags(cmd)
}

// Passing is how far a change of protocol is.
type Passing struct {
	Protocol     string
	Ranges, Left uint32
}

// Show shows how far the change is, until all ranges have followed. now is its state, and look
// returns later ones.
func (p *Passage) Show(
	ctx context.Context, a *App, kind, name string, now Passing, look func(context.Context) (Passing, error),
) error {
	if err := p.Until(ctx, a, "see almanac "+kind+" describe", func(ctx context.Context) (string, bool, error) {
		next, err := look(ctx)
		if err == nil {
			now = next
		}
		return fmt.Sprintf("%d of %d ranges still change to %s", now.Left, now.Ranges, now.Protocol), now.Left == 0, err
	}); err != nil {
		return err
	}
	r := &Record{}
	r.Str(kind, name).Str("protocol", now.Protocol).Num("ranges", int64(now.Ranges))
	return a.Sheet(r.Num("changed", int64(now.Ranges-now.Left)).Num("left", int64(now.Left)))
}
