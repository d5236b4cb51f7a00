package events

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
)

// NewScheduleCommand returns the `almanac schedule` command.
func NewScheduleCommand(a *cli.App) *cobra.Command {
	g := &cobra.Command{
		Use:     "schedule",
		Example: "almanac schedule put reports daily --cron '0 9 * * mon-fri' --tz Europe/Berlin",
		Short:   "Manage recurring schedules (distributed cron)",
		Long: `Manage recurring schedules. A schedule publishes exactly one event to its topic for each run,
whichever nodes fail. The event's ordering key is the schedule's name. The headers
almanac-schedule and almanac-run hold the name and the scheduled time in Unix milliseconds.

The next run is an ordinary pending event, so "almanac event" can list, cancel or reschedule it.
The run after it appears when its scheduled time has passed.`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	g.AddCommand(newSchedulePutCommand(a), newScheduleListCommand(a), newScheduleShowCommand(a),
		newSchedulePauseCommand(a, true), newSchedulePauseCommand(a, false), newScheduleDeleteCommand(a),
		newScheduleNextCommand(a))
	return g
}

const ruleHelp = `A cron rule has five fields: minute, hour, day of the month, month and day of the week. With six
fields, the first is the second. A field is *, a value, a range such as mon-fri, a step such as
*/15, or a list of these. The names @hourly, @daily, @weekly, @monthly and @yearly also work.
Quote the rule, so that the shell does not expand it. Sunday is 0 or 7. Only the two day fields
may be ?, so a rule from AWS is rejected with its equivalent. After ?, write weekdays as names,
because Quartz numbers them differently. If other cron programs combine the day fields
differently, the command prints a note.

If a daylight saving change skips a fixed hour, the run happens right after the gap. If it
repeats the hour, the run happens once. A rule with * or */n as its hour follows the wall clock,
and so do three or more runs in consecutive hours, as in '*/15 0-6 * * *'.`

// ruleFlags are the flags that specify when a schedule runs.
type ruleFlags struct {
	cron, zone string
	every      time.Duration
}

func (f *ruleFlags) add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.cron, "cron", "", "cron rule, such as '0 9 * * mon-fri' or @hourly")
	flags.StringVar(&f.zone, "tz", "", "time zone of the cron rule, such as Europe/Berlin or +05:30 (default: UTC)")
	cli.SpanVar(flags, &f.every, "every", 0,
		"run at the multiples of this interval since 1970, instead of by a cron rule; at least 1s")
}

// rule validates the flags, and returns the rule with its run times. The rule must have a run after
// the time `from`. It prints the notes on a valid rule.
func (f *ruleFlags) rule(a *cli.App, cmd *cobra.Command, from time.Time) (recur.Rule, *recur.Times, error) {
	given := cmd.Flags().Changed
	rule := recur.Rule{Cron: f.cron, Zone: f.zone, EveryMS: f.every.Milliseconds()}
	var err error
	switch {
	case given("cron") && given("every"):
		err = cli.Usagef("--cron and --every cannot be combined")
	case !given("cron") && !given("every"):
		err = cli.Usage(errors.New("--cron or --every is missing"),
			"pass a rule such as --cron '0 9 * * mon-fri', or an interval such as --every 5m")
	case given("every") && (f.every < time.Second || f.every%time.Millisecond != 0):
		err = cli.Usage(errors.New("--every must be at least 1s, in whole milliseconds"),
			"a schedule has at most one run per second")
	case given("tz") && strings.TrimSpace(f.zone) == "": // This is typically an unset variable.
		err = cli.Usage(errors.New("--tz must not be empty"), "pass a zone such as Europe/Berlin, or omit --tz for UTC")
	}
	if err != nil {
		return rule, nil, err
	}
	times, err := recur.CompileRunning(rule, from.UnixMilli())
	if err != nil {
		return rule, nil, asUsage(err)
	}
	for _, note := range rule.Notes() {
		a.Note(note)
	}
	return rule.Normalize(), times, nil
}

// asUsage converts a validation error of the server's code to a usage error.
func asUsage(err error) error {
	if err == nil {
		return nil
	}
	f := fault.As(err)
	return cli.Usage(errors.New(f.Text), f.Remedy)
}

func newSchedulePutCommand(a *cli.App) *cobra.Command {
	var f ruleFlags
	var headers []string
	var catchUp string
	var noOverlap bool
	cmd := &cobra.Command{
		Use:   "put TOPIC NAME [PAYLOAD]",
		Short: "Create a schedule, or replace its definition",
		Long: `Create a schedule, or replace its whole definition. Pass either --cron or --every. Each run is an
event with the given payload and headers; pass - to read the payload from stdin.

The command changes nothing if the definition is the same, and never resumes a paused schedule.
A deployment script can therefore repeat it. It prints the rule's next three runs to stderr, or
with -o json in the field next_runs_ms.

` + ruleHelp + `

After an outage, the pending run fires late, and so do the runs that are less than 60 seconds
overdue. Older runs are skipped, unless you pass --catch-up all.

With --no-overlap, a run is skipped while the previous one is unfinished, so that runs do not pile
up while the workers are down or slow.`,
		Example: `almanac schedule put reports daily --cron '0 9 * * mon-fri' --tz Europe/Berlin
almanac schedule put jobs cleanup '{"table":"sessions"}' --every 5m --no-overlap`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			rule, times, err := f.rule(a, cmd, time.Now())
			if err != nil {
				return err
			}
			d := client.ScheduleDefinition{Cron: rule.Cron, TimeZone: rule.Zone, Every: f.every, NoOverlap: noOverlap}
			if d.CatchUpAll = strings.EqualFold(catchUp, "all"); !d.CatchUpAll && !strings.EqualFold(catchUp, "none") {
				return cli.Usagef("--catch-up must be all or none, not %q", catchUp)
			}
			if d.CatchUpAll && d.NoOverlap {
				return cli.Usagef("--no-overlap cannot be combined with --catch-up all")
			}
			if d.Headers, err = parseHeaders(headers); err != nil {
				return err
			}
			if len(args) == 3 {
				if d.Payload, err = a.Content(args[2], "", "payload"); err != nil {
					return err
				}
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				change, err := c.Schedules.Put(cmd.Context(), args[0], args[1], d)
				if err != nil {
					return err
				}
				return reportPut(a, args[0], &change, times)
			})
		},
	}
	f.add(cmd)
	cmd.Flags().StringArrayVar(&headers, "header", nil, "header of each run, written as NAME=VALUE; can be repeated")
	cmd.Flags().StringVar(&catchUp, "catch-up", "none",
		"which runs to publish if they are more than 60 seconds overdue after an outage: none, or all (up to the "+
			"newest 1,000)")
	cmd.Flags().BoolVar(&noOverlap, "no-overlap", false, "skip a run while the previous one is unfinished")
	return cmd
}

// previewedRuns is the number of runs that `almanac schedule put` prints.
const previewedRuns = 3

// reportPut prints the result of a put, and the next runs of its rule, which reveal a rule that
// does not mean what the user intended. As text they go to stderr, because scripts parse stdout.
func reportPut(a *cli.App, topic string, c *client.ScheduleChange, times *recur.Times) error {
	// The schedule's next run follows the cluster's clock, which on a development node is not ours.
	run := time.Now().UnixMilli()
	if !c.Next.IsZero() {
		run = c.Next.UnixMilli() - 1
	}
	var runs []uint64
	preview := "next runs of the rule:\n"
	for run = times.Next(run); run != recur.Never && len(runs) < previewedRuns; run = times.Next(run) {
		runs, preview = append(runs, uint64(run)), preview+"  "+runText(run, c.TimeZone)+"\n"
	}
	if a.JSON() {
		return a.Details(changeRecord(topic, c).List("next_runs_ms", runs))
	}
	done := "updated"
	if c.Created {
		done = "created"
	}
	err := reportChange(a, topic, c, done)
	fmt.Fprint(a.Err, preview)
	return err
}

func changeRecord(topic string, c *client.ScheduleChange) *cli.Record {
	return scheduleRecord(topic, &c.Schedule).Flag("changed", c.Changed)
}

// reportChange prints the result of a change. The argument `done` is the verb for a change that had
// an effect.
func reportChange(a *cli.App, topic string, c *client.ScheduleChange, done string) error {
	text := fmt.Sprintf("%s schedule %s of topic %s", done, c.Name, topic)
	if !c.Changed {
		text = fmt.Sprintf("schedule %s of topic %s is unchanged", c.Name, topic)
	}
	switch {
	case !c.Next.IsZero():
		text += "; next run: " + runText(c.Next.UnixMilli(), c.TimeZone)
	case c.Paused && (done != "paused" || !c.Changed):
		text += "; it is paused"
	}
	return a.Changed([]*cli.Record{changeRecord(topic, c)}, "%s", text)
}

// runText formats the time of a run in the schedule's own time zone.
func runText(ms int64, zone string) string {
	in, err := time.LoadLocation(zone)
	if err != nil {
		in = time.UTC
	}
	return strings.Replace(cli.ClockText(ms, in), ".000 ", " ", 1)
}

func scheduleRecord(topic string, s *client.Schedule) *cli.Record {
	rule := s.Cron
	if s.Every != 0 {
		rule = "every " + cli.SpanText(s.Every)
	}
	r := (&cli.Record{}).Str("topic", topic).Str("name", s.Name).Str("rule", rule).Str("tz", cmp.Or(s.TimeZone, "UTC")).
		Flag("paused", s.Paused)
	if s.Next.IsZero() {
		return r.Num("next_ms", 0).As("next run", "-")
	}
	return r.Num("next_ms", s.Next.UnixMilli()).As("next run", runText(s.Next.UnixMilli(), s.TimeZone))
}

func newScheduleListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "list TOPIC",
		Short:   "List the schedules of a topic",
		Example: "almanac schedule list reports",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				var records []*cli.Record
				for s, err := range c.Schedules.List(cmd.Context(), args[0]) {
					if err != nil {
						return err
					}
					records = append(records, scheduleRecord(args[0], &s))
				}
				return a.List(records)
			})
		},
	}
}

func newScheduleShowCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "show TOPIC NAME",
		Short:   "Show a schedule with its payload, its next run and the number of skipped runs",
		Example: "almanac schedule show reports daily",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				s, err := c.Schedules.Get(cmd.Context(), args[0], args[1])
				if err != nil {
					return err
				}
				catchUp := "none"
				if s.CatchUpAll {
					catchUp = "all"
				}
				return a.Details(scheduleRecord(args[0], &s).Str("catch_up", catchUp).Num("skipped", int64(s.Skipped)).
					Flag("no_overlap", s.NoOverlap).Headers(s.Headers).Bytes("payload", s.Payload))
			})
		},
	}
}

func newSchedulePauseCommand(a *cli.App, pause bool) *cobra.Command {
	use, short := "resume", "Resume a paused schedule. Runs whose time passed during the pause are not published"
	if pause {
		use, short = "pause", "Pause a schedule, and delete its pending runs, including moved ones"
	}
	return &cobra.Command{
		Use:     use + " TOPIC NAME",
		Short:   short,
		Example: "almanac schedule " + use + " reports daily",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				change, err := c.Schedules.SetPaused(cmd.Context(), args[0], args[1], pause)
				if err != nil {
					return err
				}
				return reportChange(a, args[0], &change, use+"d")
			})
		},
	}
}

func newScheduleDeleteCommand(a *cli.App) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "delete TOPIC NAME",
		Short: "Delete a schedule and its pending run",
		Long: `Delete a schedule and its pending run. Runs that are already due stay in the topic. On a
terminal, the command asks for confirmation.`,
		Example: "almanac schedule delete reports daily",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			name := cli.Printable([]byte(args[1]))
			if err := a.Confirm(yes, false, "deleting schedule "+name); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if err := c.Schedules.Delete(cmd.Context(), args[0], args[1]); err != nil {
					return err
				}
				return a.Emit(a.Out, (&cli.Record{}).Str("topic", args[0]).Str("name", args[1]).Flag("deleted", true),
					"deleted "+name)
			})
		},
	}
	cli.YesFlag(cmd, &yes)
	return cmd
}

// maxNextRuns limits the flag --count of `almanac schedule next`.
const maxNextRuns = 1_000_000

func newScheduleNextCommand(a *cli.App) *cobra.Command {
	var f ruleFlags
	var from string
	var count int
	cmd := &cobra.Command{
		Use:   "next --cron RULE",
		Short: "Print the next runs of a rule; this needs no cluster",
		Long: `Print the next runs of a cron rule or an interval. The command needs no cluster.

` + ruleHelp,
		Example: "almanac schedule next --cron '30 2 * * *' --tz Europe/Berlin --from 2027-03-27 --count 3",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if count < 1 || count > maxNextRuns {
				return cli.Usagef("--count must be from 1 to %d", maxNextRuns)
			}
			rule, times, err := f.rule(a, cmd, time.Unix(0, 0))
			if err != nil {
				return err
			}
			zone, err := time.LoadLocation(rule.Zone)
			start := time.Now()
			if err == nil && cmd.Flags().Changed("from") {
				start, err = startOfRuns(from, start, zone)
			}
			if err != nil {
				return err
			}
			run := times.Next(start.UnixMilli())
			if start.Unix() < 0 || run == recur.Never {
				return cli.Usagef("--from must be between 1970 and the rule's last run in 2099")
			}
			out := bufio.NewWriter(a.Out)
			for ; count > 0 && run != recur.Never && err == nil; count, run = count-1, times.Next(run) {
				text := strings.Replace(cli.ClockText(run, zone), ".000 ", " ", 1)
				err = a.Emit(out, (&cli.Record{}).Num("run_ms", run), text)
			}
			return cmp.Or(err, out.Flush())
		},
	}
	f.add(cmd)
	cmd.Flags().StringVar(&from, "from", "",
		"print the runs after this time, which is read in the rule's time zone (default: now)")
	cmd.Flags().IntVar(&count, "count", 5, "number of runs to print")
	return cmd
}

// startOfRuns returns the time that --from specifies. A date without a time means the start of that
// day.
func startOfRuns(text string, now time.Time, zone *time.Location) (time.Time, error) {
	if day, err := time.ParseInLocation(time.DateOnly, strings.TrimSpace(text), zone); err == nil {
		return day, nil
	}
	return cli.ParseWhen(text, now, zone)
}
