// Package workflow runs one attempt of a workflow, as clients/workflow-history.md specifies.
// Values are JSON here; package client gives them types.
//
// The workflow's function drives its [Attempt]: [Attempt.Await] first replays the history, and then
// extends it. A function in Go has no branches, so its open calls are either one batch of steps, or
// a single call of another kind. If they cannot end in this attempt, Await ends the function's
// goroutine. That goroutine owns all state, and steps only send it their results.
package workflow

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// Call is a step, transaction, sleep, receive or batch of children. Each kind uses some fields.
type Call struct {
	Kind history.Kind
	Name string // a receive has none

	Run            func(ctx context.Context, key string) (value []byte, err error)
	Commit         CommitFunc
	Attempts       uint32        // 0 means those of the workflow
	Timeout        time.Duration // of each run; 0 leaves the step to the limit of the attempt
	NotCancellable bool

	Until    func(now time.Time) time.Time // the end of a sleep or a timeout; nil if there is none
	Signals  []string
	Children Children

	// Await sets these fields.
	Outcome *history.Outcome
	Value   []byte           // of a step, a transaction or a signal
	Results []history.Result // in the order of Children

	began   history.Began
	failure *StepError // The function gets this pointer, so its error tells which calls it reports.
}

// CommitFunc runs a transaction that also stores the entry with a name. It gets that entry by
// passing its value to `encode`. After an error, it reports whether the cause is an outage.
type CommitFunc func(
	ctx context.Context, key, name string, encode func(value []byte) ([]byte, error),
) (outage bool, err error)

// id identifies the call in the history.
func (c *Call) id() string { return c.began.Call }

func (c *Call) isWait() bool { return c.Kind != history.KindStep && c.Kind != history.KindTransaction }

func (c *Call) hasEffect() bool { return !c.isWait() || c.Kind == history.KindChildren }

// subject names the call's function in an error.
func (c *Call) subject() string {
	if c.Kind == history.KindStep {
		return "the step"
	}
	return "the transaction"
}

// Err returns the error that the function sees, once Await has returned.
func (c *Call) Err() error {
	if c.Outcome.Cancel {
		return ErrCancelled
	}
	if c.failure != nil {
		return c.failure
	}
	return nil
}

// ErrCancelled is the error of the calls that a cancel has ended.
var ErrCancelled = errors.New("the workflow was cancelled")

// StepError is the stored failure of a step.
type StepError struct{ Step, Type, Message string }

func (e *StepError) Error() string {
	return fmt.Sprintf("the step %q has failed: %s", e.Step, e.Message)
}

// Misuse returns an error that makes the job dead, because no retry could help.
func Misuse(format string, args ...any) error {
	return steps.Unstorable(rpcerr.Invalid(format, args...))
}
