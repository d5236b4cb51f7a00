package events

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// maxRedriveBatch is the most events in one command.
	maxRedriveBatch = 1000
	// retryListFullTimeout is how long a retry list may stay full.
	retryListFullTimeout = 10 * time.Second
)

// deadLetterProposer has timeline.Letters ordered, piece by piece.
type deadLetterProposer struct {
	Groups
	rate     int        // most events in a second; 0: no limit
	began    clock.Mono // with the first piece; 0: there was none
	done     uint64     // events so far
	progress func(done uint64) error
}

// propose carries out l, which is either about dead letters or about replayed events. While the
// group's retry list is full, it waits.
func (o *deadLetterProposer) propose(ctx context.Context, l timeline.DeadLetterOp) error {
	now := o.store.Clock().Mono
	if o.began == 0 {
		o.began = now()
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
			if outcome == timeline.Done || outcome == timeline.Retrying {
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
			return fault.New(fault.Busy, "the group has too many events to try again in partition %d",
				l.Partition.Partition).
				WithRemedy("go on when its members have handled some, or raise its retry limit")
		default:
			pause = min(max(2*pause, 50*time.Millisecond), time.Second)
		}
	}
	return nil
}

// left returns the items that found no room, and those behind them that were not ordered yet.
func left[T any](items []T, outcomes []timeline.Outcome) (rest []T) {
	for i, item := range items {
		if i >= len(outcomes) || outcomes[i] == timeline.Full {
			rest = append(rest, item)
		}
	}
	return rest
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
	case <-time.After(d):
		return nil
	}
}
