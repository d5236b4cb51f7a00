package events

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// changeJobs is [client.Jobs.Change], but can select a dead letter by its number at feature level 9
// too. The client refuses to send that field there, so changeJobs then uses DeadLetters.
func changeJobs(
	ctx context.Context, a *cli.App, c *client.Client, r *almanacv1.JobsChangeRequest, progress func(uint64),
) (client.JobsChanged, error) {
	result, err := c.Jobs.Change(ctx, r, progress)
	if r.Selector.Number == nil || client.ReasonOf(err) != client.ReasonUnimplemented {
		return result, err
	}
	ctx, cancel := a.ExtendTimeout(ctx, 0)
	defer cancel()
	letter := &almanacv1.DeadLetterSelection{
		Topic: r.Topic, Group: r.Group, Partition: r.Selector.Partition, Number: r.Selector.Number,
		BeforeMs: r.Selector.GetFailedBeforeMs(),
	}
	letters := almanacv1.NewDeadLettersClient(c.Conn())
	if r.Action == almanacv1.JobAction_JOB_ACTION_PURGE {
		purged, failure := lastMessage(letters.Purge(ctx, &almanacv1.DeadLettersPurgeRequest{Select: letter}))
		return client.JobsChanged{Changed: purged.GetDone()}, failure
	}
	redriven, failure := lastMessage(letters.Redrive(ctx, &almanacv1.DeadLettersRedriveRequest{Select: letter}))
	return client.JobsChanged{Changed: redriven.GetDone()}, failure
}

// lastMessage reads a stream to its end, unless its opening has failed with err.
func lastMessage[M any](stream grpc.ServerStreamingClient[M], err error) (last *M, _ error) {
	for err == nil {
		var message *M
		message, err = stream.Recv()
		if err == nil {
			last = message
		}
	}
	if errors.Is(err, io.EOF) {
		return last, nil
	}
	return last, cli.CallError(err, "run the command again")
}
