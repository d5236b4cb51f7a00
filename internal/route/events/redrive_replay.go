package events

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wait"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// maxRedriveBatch is the maximum number of dead letters or replayed events in one command.
	maxRedriveBatch = 1000
	// retryListFullTimeout is how long a redrive or replay waits for space in a full retry list.
	retryListFullTimeout = 10 * time.Second
)

// deadLetterProposer proposes timeline.DeadLetterOp commands in batches, at a limited rate. It is
// used to redrive or purge dead letters, and to replay events to a group.
type deadLetterProposer struct {
	Groups
	rate     int        // maximum events per second; 0 means no limit
	began    clock.Mono // when the first batch started; 0 before that
	done     uint64     // number of events purged or queued for delivery so far
	running  uint64     // number of events that a replay has left out, because they are running
	progress func(done uint64) error
}

// propose splits the operation l into batches and proposes each batch. The caller must set exactly
// one of l.Numbers and l.Replay. If the group's retry list is full, propose backs off and tries
// again, for at most retryListFullTimeout.
func (o *deadLetterProposer) propose(ctx context.Context, l timeline.DeadLetterOp) error {
	now := o.store.Clock().Mono
	if o.began == 0 {
		o.began = now()
	}
	success := timeline.Done
	if l.Redrive || len(l.Replay) > 0 {
		success = timeline.Retrying // here, Done means that the event was cancelled
	}
	for pause, lastProgress := time.Duration(0), now(); l.Len() > 0; {
		n := maxRedriveBatch
		if o.rate > 0 {
			n = min(n, max(o.rate/10, 1))
			pause = max(pause, o.began.Add(time.Duration(o.done)*time.Second/time.Duration(o.rate)).Sub(now()))
		}
		if err := sleep(ctx, pause); err != nil {
			return err
		}
		piece := l
		piece.Numbers, piece.Replay = l.Numbers[:min(n, len(l.Numbers))], l.Replay[:min(n, len(l.Replay))]
		res, err := o.router.Propose(ctx, base.PointSpan(keys.Partition(l.Partition)),
			command.Header{Kind: command.KindDeadLetters}, &piece)
		if err != nil {
			return err
		}
		l.Numbers, l.Replay = left(l.Numbers, res.Outcomes), left(l.Replay, res.Outcomes)
		for _, outcome := range res.Outcomes {
			if outcome == success {
				o.done++
			}
		}
		if err := o.progress(o.done); err != nil {
			return err
		}
		switch processed := func(o timeline.Outcome) bool { return o != timeline.Full }; {
		case slices.ContainsFunc(res.Outcomes, processed):
			pause, lastProgress = 0, now()
		case now().Sub(lastProgress) > retryListFullTimeout:
			return retryListFull(l.Partition.Partition)
		default:
			pause = backoff.Next(pause, 50*time.Millisecond, time.Second)
		}
	}
	return nil
}

func retryListFull(p base.Partition) error {
	return fault.New(fault.Busy, "the group's retry list in partition %d is full", p).
		WithRemedy("retry after the group's members have processed some events, or raise the group's retry limit; " +
			"a replay needs its token, or it starts over")
}

// left returns the items that still have to be proposed. These are the items that did not fit into
// the last batch, and the items that were rejected because the retry list was full.
func left[T any](items []T, outcomes []timeline.Outcome) (rest []T) {
	for i, item := range items {
		if i >= len(outcomes) || outcomes[i] == timeline.Full {
			rest = append(rest, item)
		}
	}
	return rest
}

func sleep(ctx context.Context, d time.Duration) error {
	if !wait.Sleep(ctx, d) {
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the request was cancelled")
	}
	return nil
}
