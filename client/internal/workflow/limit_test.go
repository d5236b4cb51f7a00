package workflow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/history"
)

// timed returns a step with a limit of its own, unless that is 0.
func timed(i int, timeout time.Duration, f func(context.Context) error) *Call {
	run := func(ctx context.Context, _ string) ([]byte, error) { return nil, f(ctx) }
	return &Call{Kind: history.KindStep, Name: strconv.Itoa(i), Timeout: timeout, Run: run}
}

// takes returns a function that succeeds after d, unless its context ends first.
func takes(d time.Duration) func(context.Context) error {
	return func(ctx context.Context) error {
		select {
		case <-time.After(d):
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// ignores returns a function that succeeds after d, whatever its context does.
func ignores(d time.Duration) func(context.Context) error {
	return func(context.Context) error { return takes(d)(context.Background()) }
}

func TestLimitsOfStepsAndTheAttempt(t *testing.T) {
	const s = time.Second
	type batch = []*Call
	// The attempt's limit is 10 s. Each step's outcome is "ok", or the type of its error.
	for name, c := range map[string]struct {
		batches   []batch
		want      string
		took      time.Duration
		err       error
		abandoned int32
	}{
		"steps do not add up": {
			batches: []batch{{timed(0, 0, takes(9*s))}, {timed(1, 0, takes(9*s))}},
			want:    "[ok ok]", took: 18 * s,
		},
		"the attempt's limit rests and restarts": {
			batches: []batch{{timed(0, 0, takes(9*s)), timed(1, 60*s, takes(39*s))}, {timed(2, 0, takes(9*s))}},
			want:    "[ok ok ok]", took: 48 * s,
		},
		"the attempt's limit counts from the step's start": {
			batches: []batch{{timed(0, 0, takes(4*s))}, {timed(1, 0, takes(60*s)), timed(2, 60*s, takes(30*s))}},
			want:    "[ok error error]", took: 14 * s, err: ErrYield,
		},
		"a step's limit spares its sibling": {
			batches: []batch{{timed(0, s, takes(60*s)), timed(1, 0, takes(5*s))}},
			want:    "[job_timeout ok]", took: 5 * s,
		},
		"a late success counts": {batches: []batch{{timed(0, s, ignores(3*s))}}, want: "[ok]", took: 3 * s},
		"a success counts after the attempt's limit too": {
			batches: []batch{{timed(0, 0, ignores(14*s))}},
			want:    "[ok]", took: 14 * s, err: ErrYield,
		},
		"a step ignores its own limit": {
			batches: []batch{{timed(0, s, ignores(60*s))}, {timed(1, 0, takes(0))}},
			want:    "[job_timeout ok]", took: s + abandonDelay, abandoned: 1,
		},
		"a step ignores the attempt's limit": {
			batches: []batch{{timed(0, 0, ignores(60*s))}},
			want:    "[job_timeout]", took: 10*s + abandonDelay, err: ErrYield, abandoned: 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				j := &memoryJob{limit: StartLimit(10 * s)}
				ctx, cancel := j.limit.Bind(t.Context())
				defer cancel()
				start := time.Now()
				err := Run(ctx, j, 1, func(a *Attempt) error {
					for _, calls := range c.batches {
						_ = a.Await(calls...)
					}
					return nil
				})
				took := time.Since(start)
				var outcomes []string
				for _, call := range slices.Concat(c.batches...) {
					outcome := "ok"
					if failure := call.Outcome.Error; failure != nil {
						outcome = cmp.Or(failure.Type, "error")
					}
					outcomes = append(outcomes, outcome)
				}
				got := fmt.Sprint(outcomes, took, err, j.abandoned.Load())
				if want := fmt.Sprint(c.want+" ", c.took, c.err, c.abandoned); got != want {
					t.Errorf("got %s, want %s", got, want)
				}
				<-time.After(time.Hour) // Abandoned steps must end within the test.
			})
		})
	}
}

func TestLimitEndsContextsLikeADeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		j := &memoryJob{limit: StartLimit(time.Minute)}
		attempt, cancel := j.limit.Bind(t.Context())
		defer cancel()
		_ = Run(attempt, j, 1, func(a *Attempt) error {
			<-time.After(time.Second)
			return a.Await(timed(0, 0, func(ctx context.Context) error {
				if deadline, _ := ctx.Deadline(); time.Until(deadline) != time.Minute {
					t.Errorf("the step has %v", time.Until(deadline))
				}
				derived, cancel := context.WithCancel(ctx)
				defer cancel()
				for _, c := range []context.Context{derived, ctx, attempt} {
					<-c.Done()
					if !errors.Is(c.Err(), context.DeadlineExceeded) || !errors.Is(context.Cause(c), ErrTimeout) {
						t.Errorf("a context has ended with %v, because of %v", c.Err(), context.Cause(c))
					}
				}
				return nil
			}))
		})
	})
}

func TestLimitCoversTheCodeAfterTheLastStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		j := &memoryJob{limit: StartLimit(time.Minute)}
		start := time.Now()
		long := timed(0, time.Hour, takes(150*time.Second))
		_ = Run(t.Context(), j, 1, func(a *Attempt) error { return a.Await(long) })
		<-j.limit.Expired()
		if took := time.Since(start); took != 210*time.Second {
			t.Errorf("the limit has expired after %v", took)
		}
	})
}

func TestAbandonedTransactionCannotCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		late := make(chan error)
		c := &Call{Kind: history.KindTransaction, Name: "a", Timeout: time.Second}
		c.Commit = func(_ context.Context, _, _ string, encode func([]byte) ([]byte, error)) (bool, error) {
			<-time.After(time.Hour)
			_, err := encode(nil)
			late <- err
			return true, err
		}
		_ = Run(t.Context(), new(memoryJob), 1, func(a *Attempt) error { return a.Await(c) })
		if err := <-late; err == nil || c.Outcome.Error.Type != timeoutType {
			t.Errorf("the transaction has got %v, and has the outcome %+v", err, c.Outcome)
		}
	})
}
