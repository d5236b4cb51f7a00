package events

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// bulkFlags are the flags of a command that changes the selected jobs.
type bulkFlags struct {
	selectorFlags
	dryRun  bool
	force   bool
	yes     bool
	rate    int
	rewind  *almanacv1.JobRewind
	confirm func(jobs uint64) error // if set, it must approve the count of a dry run
}

// addBulk adds the flags that all such commands define alike.
func (f *bulkFlags) addBulk(flags *pflag.FlagSet) {
	f.addFailureFilters(flags)
	flags.BoolVar(&f.dryRun, "dry-run", false, "only print how many events would be affected")
}

// addForLetters adds the flags of a `dlq` command, which selects only dead jobs.
func (f *bulkFlags) addForLetters(flags *pflag.FlagSet) {
	f.state = "dead"
	f.add(flags)
	f.addBulk(flags)
	trackRepeats(flags)
}

// changeWithLetters is like change, for a command that also has letterFlags.
func (f *bulkFlags) changeWithLetters(
	cmd *cobra.Command, a *cli.App, topic string, letters *letterFlags, action almanacv1.JobAction, done string,
) error {
	hasFilters := anyGiven(cmd, jobFilters...) || anyGiven(cmd, "state", "dry-run", "from-step")
	if anyGiven(cmd, "number") && hasFilters {
		return cli.Usagef("--number identifies one dead letter, so it cannot be combined with filters or --dry-run")
	}
	if anyGiven(cmd, "older-than") && anyGiven(cmd, "failed-before") {
		return cli.Usagef("--older-than and --failed-before cannot be combined")
	}
	selection, err := letters.selection(cmd, topic)
	if err != nil {
		return err
	}
	f.group = letters.group
	s, _, err := f.selector(cmd)
	if err != nil {
		return err
	}
	s.Partition = selection.Partition
	s.Number = selection.Number
	if selection.BeforeMs != 0 {
		s.FailedBeforeMs = &selection.BeforeMs
	}
	return f.change(cmd, a, topic, s, action, done)
}

// change makes a bulk change, and prints its result even if it fails partway. `done` is the verb
// for that result, such as "purged".
func (f *bulkFlags) change(
	cmd *cobra.Command, a *cli.App, topic string, s *almanacv1.JobSelector, action almanacv1.JobAction, done string,
) error {
	if f.rate < 0 {
		return cli.Usagef("--rate must not be negative")
	}
	if err := f.rejectComingTimeOfDay(); err != nil {
		return err
	}
	request := &almanacv1.JobsChangeRequest{
		Topic: topic, Group: f.group, Selector: s, Action: action, DryRun: f.dryRun, Force: f.force,
		Rate: uint32(min(f.rate, math.MaxInt32)), Rewind: f.rewind,
	}
	label := f.label(done)
	if action == almanacv1.JobAction_JOB_ACTION_CANCEL {
		label += " for all groups of the topic"
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		if err := f.preview(cmd.Context(), a, c, request); err != nil {
			return err
		}
		meter := cli.NewMeter(a)
		result, err := changeJobs(cmd.Context(), a, c, request, func(n uint64) { meter.Show(n, label) })
		meter.Clear()
		if err != nil && (result.Changed+result.Cancelling == 0 || f.dryRun) {
			return err
		}
		if f.dryRun {
			f.noteTimers(a, result.Timers)
		}
		if err != nil {
			err = cli.Partial(err, f.repeatRemedy())
		} else if !f.dryRun {
			err = checkRoom(&result)
		}
		return errors.Join(err, f.report(a, topic, &result, done, label))
	})
}

// checkRoom returns an error if a retry has found no room for some jobs. A script might otherwise
// take them for done, and purge them.
func checkRoom(result *client.JobsChanged) error {
	left := result.Left["retry_list_full"]
	if left == 0 {
		return nil
	}
	return cli.Partial(fmt.Errorf("the group's retry list has no room for %d of the selected jobs", left),
		"repeat the command when fewer jobs are retrying, or raise the group's --retry-limit")
}

// preview makes a dry run first if the user must know its result.
func (f *bulkFlags) preview(ctx context.Context, a *cli.App, c *client.Client, r *almanacv1.JobsChangeRequest) error {
	if f.dryRun || (f.confirm == nil && f.rewind == nil) {
		return nil
	}
	preview, err := c.Jobs.Change(ctx, dryRunOf(r), nil)
	if err != nil {
		return err
	}
	if f.rewind != nil {
		// The start token would leave out every job whose next attempt has failed meanwhile.
		return f.confirmTimers(a, preview.Timers)
	}
	r.Token = preview.StartToken
	return f.confirm(preview.Changed)
}

func dryRunOf(r *almanacv1.JobsChangeRequest) *almanacv1.JobsChangeRequest {
	dryRun := proto.CloneOf(r)
	dryRun.DryRun = true
	dryRun.Rate = 0
	return dryRun
}

// repeatRemedy returns the advice after a partial change, or "" for the usual one.
func (f *bulkFlags) repeatRemedy() string {
	if f.rewind == nil {
		return ""
	}
	return "check with --dry-run before you repeat the command, because a rewound job can match again"
}

func (f *bulkFlags) label(done string) string {
	if f.dryRun {
		return "would be " + done
	}
	return done
}

// report prints the result of a change. `done` names its count in JSON, and `label` in text.
func (f *bulkFlags) report(a *cli.App, topic string, result *client.JobsChanged, done, label string) error {
	left, leftText := describeLeft(result.Left, result.LeftCalls)
	r := (&cli.Record{}).Str("topic", topic).Str("group", f.group).Num(done, int64(result.Changed)).
		Flag("dry_run", f.dryRun).Objects("left", "", left)
	text := fmt.Sprintf("%d %s", result.Changed, label)
	if result.Cancelling > 0 {
		r.Num("cancelling", int64(result.Cancelling))
		text += "; " + cleanupText(result.Cancelling)
	}
	text += leftText
	if f.rewind != nil {
		r.Texts("discarded", result.Discarded, "")
		text += rewindText(result)
	}
	return a.Emit(a.Out, r, text)
}

const forceText = "--force skips the rest of a cleanup, and leaves children running"

func cleanupText(workflows uint64) string {
	if workflows == 1 {
		return "1 workflow is cleaning up, or needs a retry if it is dead (" + forceText + ")"
	}
	return fmt.Sprintf("%d workflows are cleaning up, or need a retry if they are dead (%s)", workflows, forceText)
}

// describeLeft formats the jobs that a change has left alone, for JSON and as the end of a line.
func describeLeft(left map[string]uint64, calls map[string][]string) (records []*cli.Record, text string) {
	if len(left) == 0 {
		return nil, ""
	}
	var parts []string
	for _, reason := range slices.Sorted(maps.Keys(left)) {
		record := (&cli.Record{}).Str("reason", reason).Num("count", int64(left[reason]))
		if len(calls[reason]) > 0 {
			record.Texts("calls", calls[reason], "")
		}
		records = append(records, record)
		parts = append(parts, fmt.Sprintf("%d %s", left[reason], reason))
	}
	return records, "; matched but left alone: " + strings.Join(parts, ", ")
}
