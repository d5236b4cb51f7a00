package outbox

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/connector/outbox"
)

// replay implements `adopt --rows replay`. It prints the finished work even after an error.
func replay(ctx context.Context, a *cli.App, db *outbox.Database, c *client.Client, keyspace string) error {
	result, err := outbox.Replay(ctx, db, c, keyspace)
	if err == nil && len(result.Topics) == 0 {
		a.Note(nothingToAdopt)
	}
	printErr := printReplay(a, result)
	if err == nil && len(result.Topics) > 0 {
		a.Note("the calls are back in the outbox, but not applied yet; start the relay, and resume no group until " +
			"`almanac outbox status` shows that no rows wait")
	}
	return cmp.Or(err, printErr)
}

// confirmAbandoning asks before the other modes of `adopt` make a replay impossible.
func confirmAbandoning(ctx context.Context, a *cli.App, relay *outbox.Relay, yes bool) error {
	if yes {
		return nil
	}
	topics, err := relay.TopicsWithKeptCalls(ctx)
	if err != nil || len(topics) == 0 {
		return err
	}
	a.Note("PostgreSQL has kept calls that this cluster and keyspace lack; " +
		"if Almanac was restored, use --rows replay, which applies them again")
	return a.Confirm(false, true, fmt.Sprintf("abandoning the kept calls of the topics %q", topics))
}

func printReplay(a *cli.App, result outbox.ReplayResult) error {
	var topics []*cli.Record
	for _, t := range result.Topics {
		record := adoptionRecord(outbox.Adoption{Topic: t.Topic}, "replay")
		topics = append(topics, record.Num("replayed", int64(t.Rows)))
	}
	if err := a.List(topics); err != nil || len(result.Changes) == 0 {
		return err
	}
	a.Note("review the jobs of these calls: " +
		"a cancel can end a job that no longer knows of its work since the backup, " +
		"or miss a job that a workflow will enqueue again; " +
		"a replacement or reschedule can find its job already due; " +
		"and an overdue publish can overtake the jobs of its key that were due earlier")
	var changes []*cli.Record
	for _, c := range result.Changes {
		changes = append(changes, new(cli.Record).
			Str("topic", c.Topic).
			Str("operation", c.Operation).
			Str("id", c.ID).
			Str("key", c.Key).
			Num("called_at_ms", c.CalledMS).As("CALLED", cli.ClockText(c.CalledMS, time.Local)))
	}
	return a.List(changes)
}
