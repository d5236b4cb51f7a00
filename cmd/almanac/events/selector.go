package events

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/timetext"
)

// jobStates maps the values that --state takes together with --group.
var jobStates = map[string]almanacv1.JobState{
	"pending":   almanacv1.JobState_JOB_STATE_PENDING,
	"ready":     almanacv1.JobState_JOB_STATE_READY,
	"running":   almanacv1.JobState_JOB_STATE_RUNNING,
	"backoff":   almanacv1.JobState_JOB_STATE_BACKOFF,
	"snoozed":   almanacv1.JobState_JOB_STATE_SNOOZED,
	"dead":      almanacv1.JobState_JOB_STATE_DEAD,
	"retrying":  almanacv1.JobState_JOB_STATE_RETRYING,
	"succeeded": almanacv1.JobState_JOB_STATE_SUCCEEDED,
	"expired":   almanacv1.JobState_JOB_STATE_EXPIRED,
}

// inRecords reports whether only the records of jobs show a state. It can only be listed.
func inRecords(state almanacv1.JobState) bool {
	return state == almanacv1.JobState_JOB_STATE_SUCCEEDED || state == almanacv1.JobState_JOB_STATE_EXPIRED
}

const jobStatesText = "a comma-separated list of pending, ready, running, backoff, snoozed and dead"

// These are the names of the flags that narrow a selection.
var (
	eventFilters   = []string{"from", "to", "id-prefix", "key", "header", "task"}
	failureFilters = []string{"error-contains", "error-pattern", "failed-after", "failed-before", "blocking"}
	jobFilters     = slices.Concat(eventFilters, failureFilters)
)

// completeListState offers a shell the values of --state that fit the presence of --group.
func completeListState(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	if cmd.Flags().Changed("group") {
		states := slices.DeleteFunc(slices.Sorted(maps.Keys(jobStates)), func(state string) bool {
			return inRecords(jobStates[state]) && cmd.Name() != "list"
		})
		return states, cobra.ShellCompDirectiveNoFileComp
	}
	return []string{"pending", "due", "all"}, cobra.ShellCompDirectiveNoFileComp
}

// selectorFlags are the flags that select jobs of a consumer group. Each command defines --group
// and --state itself, because their defaults differ.
type selectorFlags struct {
	filterFlags
	group, state                string
	errorContains, errorPattern string
	failedAfter, failedBefore   string
	blocking                    bool
}

func (f *selectorFlags) addFailureFilters(flags *pflag.FlagSet) {
	flags.StringVar(&f.errorContains, "error-contains", "", "select jobs whose last error contains this text")
	flags.StringVar(&f.errorPattern, "error-pattern", "",
		"select jobs whose last error has this pattern, as printed by \"almanac event count --by error\"")
	flags.StringVar(&f.failedAfter, "failed-after", "", "select jobs that last failed at or after this time")
	flags.StringVar(&f.failedBefore, "failed-before", "", "select jobs that last failed before this time")
	flags.BoolVar(&f.blocking, "blocking", false, "select dead jobs that block their ordering keys")
}

// addForReading adds all flags, for a command that reads either events or jobs.
func (f *selectorFlags) addForReading(cmd *cobra.Command, verb string) {
	f.add(cmd.Flags())
	f.addFailureFilters(cmd.Flags())
	cmd.Flags().StringVar(&f.state, "state", "pending",
		"which events to "+verb+": \"pending\" (not due yet), \"due\" or \"all\"; with --group, "+jobStatesText)
	cmd.Flags().StringVar(&f.group, "group", "", verb+" the jobs of this consumer group. Requires --state")
	cobra.CheckErr(cmd.RegisterFlagCompletionFunc("state", completeListState))
	trackRepeats(cmd.Flags())
}

// readsJobs reports whether the flags of addForReading refer to a group's jobs.
func (f *selectorFlags) readsJobs(cmd *cobra.Command) bool {
	first, _, _ := strings.Cut(f.state, ",")
	_, isJobState := jobStates[first]
	return (isJobState && f.state != "pending") || anyGiven(cmd, "group") || anyGiven(cmd, failureFilters...)
}

func anyGiven(cmd *cobra.Command, flags ...string) bool {
	return slices.ContainsFunc(flags, cmd.Flags().Changed)
}

// rejectEmpty rejects flags with an empty value, which is probably an unset shell variable.
// Ignoring such a flag would select more than the user intends.
func rejectEmpty(cmd *cobra.Command, flags ...string) error {
	for _, name := range flags {
		if flag := cmd.Flags().Lookup(name); flag.Changed && flag.Value.String() == "" {
			return cli.Usage(fmt.Errorf("--%s must not be empty", name),
				"give the flag a value, or omit the flag to select events without that filter")
		}
	}
	return nil
}

// trackedValue is the value of a flag that keeps only its last occurrence.
type trackedValue struct {
	pflag.Value
	occurrences int
}

func (v *trackedValue) Set(text string) error {
	v.occurrences++
	return v.Value.Set(text)
}

// trackRepeats prepares a selector's flags for rejectRepeated. The flags cannot reject a repetition
// themselves, because commands without a selector have always accepted it.
func trackRepeats(flags *pflag.FlagSet) {
	for _, name := range append([]string{"state"}, jobFilters...) {
		if flag := flags.Lookup(name); flag != nil && name != "header" {
			flag.Value = &trackedValue{Value: flag.Value}
		}
	}
}

func rejectRepeated(cmd *cobra.Command, flags ...string) (err error) {
	cmd.Flags().Visit(func(flag *pflag.Flag) {
		if v, ok := flag.Value.(*trackedValue); ok && v.occurrences > 1 && slices.Contains(flags, flag.Name) {
			err = cli.Usagef("--%s must not be repeated", flag.Name)
		}
	})
	return err
}

// selector returns the selector that the flags describe, and the time zone of --tz.
func (f *selectorFlags) selector(cmd *cobra.Command) (*almanacv1.JobSelector, *time.Location, error) {
	if err := rejectEmpty(cmd, jobFilters...); err != nil {
		return nil, nil, err
	}
	if err := rejectRepeated(cmd, jobFilters...); err != nil {
		return nil, nil, err
	}
	if cmd.Flags().Changed("blocking") && !f.blocking { // It would count as a filter, and select all jobs.
		return nil, nil, cli.Usagef("--blocking must not be false")
	}
	states, err := f.states(cmd)
	if err != nil {
		return nil, nil, err
	}
	filter, zone, err := f.filter(parseJobDueTime)
	if err != nil {
		return nil, nil, err
	}
	s := f.eventSelector(cmd, filter)
	s.States = states
	s.BlocksKey = f.blocking
	s.FailedAfterMs, err = failureTime(f.failedAfter, zone)
	if err != nil {
		return nil, nil, err
	}
	s.FailedBeforeMs, err = failureTime(f.failedBefore, zone)
	return s, zone, err
}

// eventSelector returns a selector without states and failure times.
func (f *selectorFlags) eventSelector(cmd *cobra.Command, filter client.EventFilter) *almanacv1.JobSelector {
	s := &almanacv1.JobSelector{
		IdPrefix:      cli.Given(cmd, "id-prefix", &f.idPrefix),
		FromMs:        cli.Given(cmd, "from", new(filter.From.UnixMilli())),
		ToMs:          cli.Given(cmd, "to", new(filter.To.UnixMilli())),
		ErrorContains: cli.Given(cmd, "error-contains", &f.errorContains),
		ErrorPattern:  cli.Given(cmd, "error-pattern", &f.errorPattern),
	}
	if f.key != "" {
		s.OrderingKey = filter.OrderingKey
	}
	for _, h := range filter.Headers {
		s.Headers = append(s.Headers, &almanacv1.Header{Name: h.Name, Value: h.Value})
	}
	return s
}

func (f *selectorFlags) states(cmd *cobra.Command) (states []almanacv1.JobState, err error) {
	if f.group == "" {
		return nil, cli.Usagef("selecting jobs by their state or their failure requires --group")
	}
	if flag := cmd.Flags().Lookup("state"); flag != nil && !flag.Changed && f.state == flag.DefValue {
		if f.blocking {
			return []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD}, nil
		}
		return nil, cli.Usagef("selecting the jobs of a group requires --state, which is %s", jobStatesText)
	}
	if err := rejectRepeated(cmd, "state"); err != nil {
		return nil, cli.Usagef("--state must not be repeated; pass %s", jobStatesText)
	}
	for name := range strings.SplitSeq(f.state, ",") {
		state, ok := jobStates[strings.TrimSpace(name)]
		if !ok {
			return nil, cli.Usagef("with --group, --state must be %s, not %q", jobStatesText, f.state)
		}
		states = append(states, state)
	}
	return states, nil
}

// parseJobDueTime rejects a recurring day such as "monday". Jobs are due both in the past and in
// the future, and a time must not change its meaning with --state.
func parseJobDueTime(text string, now time.Time, zone *time.Location) (time.Time, error) {
	next, err := cli.ParseBound(text, now, zone)
	if err != nil {
		return next, err
	}
	previous, err := cli.ParsePast(text, now, zone)
	if err != nil || previous.Equal(next) {
		return next, err
	}
	return next, cli.Usage(fmt.Errorf("the due time %q is ambiguous for a group's jobs", text),
		fmt.Sprintf("write %s or %s", previous.Format(time.RFC3339), next.Format(time.RFC3339)))
}

// failureTime parses an optional time in the past. A time of day refers to today.
func failureTime(text string, zone *time.Location) (*int64, error) {
	if text == "" {
		return nil, nil
	}
	t, err := cli.ParsePast(text, time.Now(), zone)
	return new(t.UnixMilli()), err
}

// rejectComingTimeOfDay rejects a --failed-before that is a time of day that has not come yet. A
// user who types 23:59 after midnight probably means the day before. The node checks all other
// times, because the cluster's clock can differ from ours.
func (f *selectorFlags) rejectComingTimeOfDay() error {
	if !timetext.IsTimeOfDay(f.failedBefore) {
		return nil
	}
	zone, err := cli.ZoneNamed(f.tz)
	if err != nil {
		return err
	}
	now := time.Now()
	today, err := cli.ParsePast(f.failedBefore, now, zone)
	if err != nil || !today.After(now) {
		return err
	}
	return cli.Usage(
		fmt.Errorf("--failed-before %s is still to come, so it would also select the jobs that have just failed",
			today.Format(time.RFC3339)),
		fmt.Sprintf("if you mean yesterday, write --failed-before %s; to select all jobs, omit the flag",
			today.AddDate(0, 0, -1).Format(time.RFC3339)))
}
