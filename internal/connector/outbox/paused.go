package outbox

import (
	"context"
	"fmt"
	"strings"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A replayed job is usually due at once, and its cancel follows in a later batch. A topic is
// therefore replayed only while it cannot deliver. A restore pauses the groups of its backup, but
// workers create a newer queue again, and its group is running.

// stepsToPause returns what an operator must do so that a topic exists, and delivers nothing.
func (r *Relay) stepsToPause(ctx context.Context, topic string) ([]string, error) {
	groups, err := r.client.Groups.List(ctx, topic)
	if client.ReasonOf(err) == client.ReasonNotFound {
		step := fmt.Sprintf("create topic %q (starting its workers does that) and pause its groups", topic)
		return []string{step}, nil
	}
	if err != nil {
		return nil, err
	}
	var steps []string
	for _, g := range groups {
		if !g.GetPolicy().GetPaused() {
			steps = append(steps, fmt.Sprintf("run `almanac group pause %s --group %s`",
				fault.ShellQuote(topic), fault.ShellQuote(g.GetName())))
		}
	}
	return steps, nil
}

func notPaused(steps []string) error {
	return fault.New(fault.Conflict,
		"cannot replay a topic that is missing or not paused, because a job could run before its cancel arrives").
		WithRemedy("%s; then repeat the command", strings.Join(steps, "; "))
}
