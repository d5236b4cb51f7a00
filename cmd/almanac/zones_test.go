package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
)

// timeArguments has the other arguments of each command that takes a time.
var timeArguments = map[string][]string{
	"dlq purge":        {"t --group g --dry-run"},
	"dlq redrive":      {"t --group g --dry-run"},
	"event cancel":     {"t --group g --state backoff --dry-run", "t --dry-run"},
	"event count":      {"t --group g --state dead", "t", "t --state due"},
	"event list":       {"t --group g --state dead", "t", "t --state due"},
	"event publish":    {"t payload"},
	"event replay":     {"t"},
	"event reschedule": {"t --id none"},
	"event retry":      {"t --group g --state dead --dry-run"},
	"event subscribe":  {"t --group new"},
	"event tail":       {"t"},
	"group create":     {"t --group new"},
	"group reset":      {"t --group g --dry-run"},
	"keyspace compact": {"none"},
	"restore":          {"backups --keyspace default=copy --dry-run"},
	"schedule next":    {"--every 1m --count 1 -o json"},
}

// timeCommands returns a command line for each flag that takes a time. It ends with that flag.
func timeCommands(t *testing.T) (lines []string) {
	names := []string{"at", "before", "failed-after", "failed-before", "from", "start", "to"}
	walk(newRootCommand(&cli.App{}), func(cmd *cobra.Command) {
		command := strings.TrimPrefix(cmd.CommandPath(), "almanac ")
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if !slices.Contains(names, f.Name) || !strings.Contains(f.Usage, "time") || f.Value.Type() == "uint64" {
				return
			}
			if timeArguments[command] == nil && command != "dev" {
				t.Errorf("add %q to timeArguments, because of its flag --%s", command, f.Name)
			}
			for _, args := range timeArguments[command] {
				if strings.Contains(args, "--group") || !strings.HasPrefix(f.Name, "failed") {
					lines = append(lines, command+" "+args+" --"+f.Name)
				}
			}
		})
	})
	const alwaysRejected = "event tail t --to"
	return slices.DeleteFunc(lines, func(line string) bool { return line == alwaysRejected })
}

func TestTimeFlagsUseTheDayOfTheStatedZone(t *testing.T) {
	t.Chdir(t.TempDir())
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	s.ok("backup", "create", "backups", "--no-throttle")
	// At any hour, one of the first two machines is east of its stated zone, and has the same date.
	for _, pair := range [][2]string{
		{"Europe/Berlin", "UTC"}, {"America/New_York", "America/Chicago"}, {"UTC", "Asia/Kolkata"},
		{"Pacific/Kiritimati", "Pacific/Pago_Pago"}, {"Pacific/Pago_Pago", "Pacific/Kiritimati"},
	} {
		t.Setenv("TZ", pair[0])
		stated, err := time.LoadLocation(pair[1])
		if err != nil {
			t.Fatal(err)
		}
		for _, line := range timeCommands(t) {
			s.wantTomorrowAtTen(line, stated)
		}
	}
}

// wantTomorrowAtTen checks that a command sends or prints the time that its last flag states.
func (s *shell) wantTomorrowAtTen(line string, stated *time.Location) {
	started := time.Now()
	mentions := func(text string) bool {
		for _, now := range []time.Time{started, time.Now()} { // The date may change meanwhile.
			y, m, d := now.In(stated).Date()
			ms := time.Date(y, m, d+1, 10, 0, 0, 0, stated).UnixMilli()
			nextRun := ms + time.Minute.Milliseconds()
			for _, form := range []any{ms, nextRun, uint64(base.TimestampAt(ms)), cli.ClockText(ms, cli.LocalZone())} {
				if strings.Contains(text, fmt.Sprint(form)) {
					return true
				}
			}
		}
		return false
	}
	ctx, stop := context.WithTimeout(s.t.Context(), 30*time.Second)
	defer stop()
	var sent atomic.Bool
	s.dial = []grpc.DialOption{grpc.WithStatsHandler(requestObserver(func(request any) {
		if mentions(fmt.Sprint(request)) {
			sent.Store(true)
			stop() // Some commands would run forever.
		}
	}))}
	var out, errOut strings.Builder
	args := append(strings.Fields(line), "tomorrow 10:00 "+stated.String())
	run(ctx, s.app("", &out, &errOut), args)
	if printed := out.String() + errOut.String(); !sent.Load() && !mentions(printed) {
		s.t.Errorf("in %s, %q does not use its time:\n%s", cli.LocalZone(), args, printed)
	}
}

// requestObserver is called with each message that a gRPC client sends.
type requestObserver func(request any)

func (o requestObserver) HandleRPC(_ context.Context, s stats.RPCStats) {
	if sent, ok := s.(*stats.OutPayload); ok {
		o(sent.Payload)
	}
}

func (requestObserver) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (requestObserver) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (requestObserver) HandleConn(context.Context, stats.ConnStats)                       {}
