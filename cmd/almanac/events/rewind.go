package events

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/history"
)

const (
	// A workflow that does not match its history can run for five seconds before it fails.
	runningJobTimeout  = 10 * time.Second
	runningJobInterval = 200 * time.Millisecond
)

// rewindFlags are the flags with which `event retry` rewinds workflows.
type rewindFlags struct {
	fromStep   string
	discard    []string
	dropSignal bool
}

func (f *rewindFlags) add(flags *pflag.FlagSet) {
	flags.StringVar(&f.fromStep, "from-step", "", "rewind workflows to this step or other call, and continue there")
	flags.StringArrayVar(&f.discard, "discard", nil,
		"confirm that the rewind discards this step, transaction, timer or list of children (repeatable)")
	flags.BoolVar(&f.dropSignal, "drop-signal", false, "delete the signal that the call in --from-step has received")
}

// message returns nil if the flags ask for no rewind.
func (f *rewindFlags) message(cmd *cobra.Command) (*almanacv1.JobRewind, error) {
	switch {
	case f.fromStep != "":
		return &almanacv1.JobRewind{FromStep: f.fromStep, Discard: f.discard, DropSignal: f.dropSignal}, nil
	case anyGiven(cmd, "from-step"):
		return nil, cli.Usagef("--from-step must not be empty")
	case anyGiven(cmd, "discard", "drop-signal"):
		return nil, cli.Usagef("--discard and --drop-signal require --from-step")
	}
	return nil, nil
}

// rewindOne rewinds the job that --id or --at-position names. It fails if the job is left alone.
func (f *bulkFlags) rewindOne(cmd *cobra.Command, a *cli.App, topic string, ref *refFlags) error {
	if anyGiven(cmd, "state", "from", "to", "id-prefix", "header", "task", "number", "older-than", "rate") ||
		anyGiven(cmd, failureFilters...) {
		return cli.Usagef("--id and --at-position cannot be combined with --state, filters or --rate")
	}
	event, err := ref.ref(cmd)
	if err != nil {
		return err
	}
	f.rewind.Event = refMessage(event)
	request := &almanacv1.JobsChangeRequest{
		Topic: topic, Group: f.group, Action: almanacv1.JobAction_JOB_ACTION_RETRY, DryRun: f.dryRun, Rewind: f.rewind,
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		result, err := rewindWhenIdle(cmd.Context(), c, dryRunOf(request))
		if err != nil {
			return err
		}
		if err := f.confirmTimers(a, result.Timers); err != nil {
			return err
		}
		if !f.dryRun {
			result, err = rewindWhenIdle(cmd.Context(), c, request)
			if err != nil {
				return err
			}
		}
		return f.report(a, topic, &result, "retried", f.label("retried"))
	})
}

// maxNotedTimers keeps the question on the screen if a rewind discards a long loop.
const maxNotedTimers = 10

// confirmTimers says which timers a rewind starts again. On a terminal, it then asks.
func (f *bulkFlags) confirmTimers(a *cli.App, timers []*almanacv1.DiscardedTimer) error {
	if len(timers) == 0 {
		return nil
	}
	f.noteTimers(a, timers)
	return a.Confirm(f.yes || f.dryRun, false, "the rewind")
}

func (f *bulkFlags) noteTimers(a *cli.App, timers []*almanacv1.DiscardedTimer) {
	for _, t := range timers[:min(len(timers), maxNotedTimers)] {
		a.Note(timerText(t))
	}
	if more := len(timers) - maxNotedTimers; more > 0 {
		a.Note(fmt.Sprintf("further timers start again too (%d)", more))
	}
	if len(timers) > 0 && f.rewind.Event == nil {
		a.Note("if a timer's length differs between the selected jobs, the longest is shown")
	}
}

func timerText(t *almanacv1.DiscardedTimer) string {
	const maxMS = math.MaxInt64 / int64(time.Millisecond)
	length := cli.SpanText(time.Duration(min(t.DurationMs, maxMS)) * time.Millisecond)
	end := time.UnixMilli(t.EndMs).Format("2006-01-02 15:04:05 MST")
	return fmt.Sprintf("the timer %q starts again: its %s then end on %s or later, unless the code states a fixed time",
		t.Call, length, end)
}

// rewindWhenIdle gives a running job some time to end its attempt. It fails if the job is left
// alone.
func rewindWhenIdle(ctx context.Context, c *client.Client, r *almanacv1.JobsChangeRequest) (client.JobsChanged, error) {
	deadline := time.Now().Add(runningJobTimeout)
	for {
		result, err := c.Jobs.Change(ctx, r, nil)
		if err != nil {
			return result, err
		}
		if result.Left["running"] == 0 || time.Now().After(deadline) {
			return result, leftError(r.Rewind.FromStep, &result)
		}
		select {
		case <-ctx.Done():
			return result, ctx.Err()
		case <-time.After(runningJobInterval):
		}
	}
}

// leftError explains why a rewind has left its only job alone, or returns nil if it has not.
func leftError(fromStep string, result *client.JobsChanged) error {
	for reason := range result.Left {
		cause, remedy := explainLeft(reason, result.LeftCalls[reason])
		message := fmt.Sprintf("cannot rewind the job to %q: %s", fromStep, cause)
		return &client.Error{Reason: client.ReasonInvalid, Message: message, Remedy: remedy}
	}
	return nil
}

// rewindText returns the lines that follow the counts of a rewind.
func rewindText(result *client.JobsChanged) (text string) {
	if result.Changed == 0 && len(result.Left) == 0 {
		return "; no job matches the selector"
	}
	if len(result.Discarded) > 0 {
		text = "\ndiscarded calls: " + quoteCalls(result.Discarded)
	}
	for _, reason := range slices.Sorted(maps.Keys(result.Left)) {
		if cause, remedy := explainLeft(reason, result.LeftCalls[reason]); remedy != "" {
			text += fmt.Sprintf("\n%s: %s; %s", reason, cause, remedy)
		}
	}
	return text
}

// explainLeft returns why a rewind has left a job alone. The remedy may be empty.
func explainLeft(reason string, calls []string) (cause, remedy string) {
	const inspect = `"almanac event get" lists the calls`
	switch reason {
	case history.ReasonNeedsDiscard:
		return "the rewind would discard " + quoteCalls(calls) + ", whose effects are not undone",
			"never discard a cleanup such as a refund; if the workflow may continue as if those calls had not " +
				"happened, add " + discardArguments(calls)
	case history.ReasonNoSuchStep:
		return "the history has no such call", inspect
	case history.ReasonAmbiguous:
		return "that name matches " + quoteCalls(calls), "pass one of those to --from-step"
	case history.ReasonPastCancel:
		return "the workflow has since seen a cancel", "rewind to a step of its cleanup"
	case history.ReasonOpenChildren:
		return "the children of " + quoteCalls(calls) + " may still be running",
			"first deploy code that matches the history, and let the job collect their results"
	case history.ReasonNoSignal:
		return "that call has received no signal", "omit --drop-signal"
	case history.ReasonInvalid:
		return "the history has a format that this cluster does not know", ""
	case "no_history":
		return "the job is not a workflow that has started", "omit --from-step"
	case "history_changed":
		return "a worker has changed the history meanwhile", "check the job, and repeat the command if necessary"
	case "history_full":
		return "the history would still be full", "rewind to an earlier call"
	case "shared_signals":
		return "another group runs the job too, and may need the signal", "omit --drop-signal"
	case "running":
		return "a worker is running the job", `wait for the end of its attempt; "almanac group pause" prevents the next`
	case "succeeded":
		return "the job has succeeded", ""
	case "gone":
		return "the job has ended", ""
	}
	return "the job is " + reason, ""
}

func quoteCalls(calls []string) string {
	quoted := make([]string, len(calls))
	for i, call := range calls {
		quoted[i] = fmt.Sprintf("%q", call)
	}
	return strings.Join(quoted, ", ")
}

// discardArguments returns flags to paste into a shell. A call's name can contain a user's text.
func discardArguments(calls []string) string {
	arguments := make([]string, len(calls))
	for i, call := range calls {
		arguments[i] = "--discard '" + strings.ReplaceAll(call, "'", `'\''`) + "'"
		if strings.ContainsFunc(call, func(r rune) bool { return !unicode.IsPrint(r) }) {
			return "--discard for each of them"
		}
	}
	return strings.Join(arguments, " ")
}
