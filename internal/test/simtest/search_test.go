package simtest

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	searchTime = flag.Duration("search", 0, "run all workloads with the seeds from -first on, for this long")
	procs      = flag.Int("procs", 2, "with -search: how many runs execute at a time")
	only       = flag.String("workloads", "", "with -search: a regular expression that selects workloads by name")
)

// runTimeout ends a run that hangs. It is far above the usual seconds, because a search often has
// a low priority.
const runTimeout = 30 * time.Minute

// progressEvery is the number of runs between two lines of progress.
const progressEvery = 100

// tally is what a search has seen of one workload.
type tally struct {
	workload
	started  int
	runs     int
	failures int
	cpu      time.Duration
}

// used estimates the CPU time per share that the workload has had, including its current runs.
func (t *tally) used() time.Duration {
	perRun := time.Second
	if t.runs > 0 {
		perRun = max(t.cpu/time.Duration(t.runs), time.Millisecond)
	}
	return perRun * time.Duration(t.started) / time.Duration(t.share)
}

// A search runs each seed in a process of its own. A panic therefore fails only that run, and the
// arguments of the process are certain to replay it.
type search struct {
	out io.Writer

	mu       sync.Mutex
	nextSeed uint64
	tallies  []*tally
	failures []string
}

func newSearch(out io.Writer, firstSeed uint64, list []workload) *search {
	s := &search{out: out, nextSeed: firstSeed}
	for _, w := range list {
		s.tallies = append(s.tallies, &tally{workload: w})
	}
	return s
}

// runNext runs the next seed with the workload that is furthest behind its share.
func (s *search) runNext(ctx context.Context) {
	s.mu.Lock()
	t := slices.MinFunc(s.tallies, func(a, b *tally) int { return cmp.Compare(a.used(), b.used()) })
	t.started++
	seed := s.nextSeed
	s.nextSeed++
	s.mu.Unlock()

	args := t.draw(seed, rand.New(rand.NewPCG(seed, 0)))
	cpu, problem := execute(ctx, args)
	if ctx.Err() != nil {
		return // An interrupted run proves nothing.
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	t.runs++
	t.cpu += cpu
	if all := s.total(); all.runs%progressEvery == 0 {
		fmt.Fprintf(s.out, "%d runs have ended\n", all.runs)
	}
	if problem != "" {
		t.failures++
		failure := fmt.Sprintf("%s: %s\n\treplay: %s", t.name, problem, goTest(args))
		s.failures = append(s.failures, failure)
		fmt.Fprintln(s.out, failure) // A long search should not keep this until its end.
	}
}

// problemLine matches the line of a test's output that says best why it has failed.
var problemLine = regexp.MustCompile(`(?m)VIOLATION .*|^panic: .*|^fatal error: .*`)

// execute runs the test binary. It returns the CPU time, and a description of the failure, if any.
func execute(ctx context.Context, args []string) (cpu time.Duration, problem string) {
	cmd := exec.CommandContext(ctx, os.Args[0], append([]string{"-test.timeout", runTimeout.String()}, args...)...)
	cmd.SysProcAttr = localcluster.Attributes() // Ctrl-C must reach only the search.
	// A run has one goroutine, so further threads would only keep the garbage collector busy.
	cmd.Env = append(os.Environ(), "GOMAXPROCS=1")
	output, err := cmd.CombinedOutput()
	if cmd.ProcessState != nil {
		cpu = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	}
	switch {
	case err != nil:
		return cpu, fmt.Sprintf("%.300s", cmp.Or(string(problemLine.Find(output)), fmt.Sprintf("%v: %s", err, output)))
	case strings.Contains(string(output), "no tests to run"):
		return cpu, "the workload selects no test"
	}
	return cpu, ""
}

func (s *search) total() *tally {
	all := &tally{workload: workload{name: "all"}}
	for _, t := range s.tallies {
		all.runs += t.runs
		all.failures += t.failures
		all.cpu += t.cpu
	}
	return all
}

func (s *search) printTable() {
	table := tabwriter.NewWriter(s.out, 0, 0, 2, ' ', tabwriter.AlignRight)
	row := func(t *tally) {
		fmt.Fprintf(table, "%s\t%d\t%d\t%.1f\t\n", t.name, t.runs, t.failures, t.cpu.Seconds()/float64(max(t.runs, 1)))
	}
	fmt.Fprint(table, "workload\truns\tfailures\tCPU s per run\t\n")
	for _, t := range s.tallies {
		row(t)
	}
	row(s.total())
	_ = table.Flush()
	if slices.ContainsFunc(s.tallies, func(t *tally) bool { return t.runs == 0 }) {
		fmt.Fprintln(s.out, "The search was too short to run every workload.")
	}
}

func TestSearch(t *testing.T) {
	if *searchTime == 0 {
		t.Skip("runs with -search 5m")
	}
	pattern, err := regexp.Compile(*only)
	if err != nil {
		t.Fatal("-workloads:", err)
	}
	list := slices.DeleteFunc(slices.Clone(workloads), func(w workload) bool { return !pattern.MatchString(w.name) })
	if len(list) == 0 {
		var names []string
		for _, w := range workloads {
			names = append(names, w.name)
		}
		t.Fatalf("-workloads %q matches none of %s", *only, strings.Join(names, ", "))
	}
	checkSearchFlags(t)

	// A search that is too short for all workloads must not always omit the same ones.
	start := int(*first % uint64(len(list)))
	s := newSearch(os.Stdout, *first, slices.Concat(list[start:], list[:start]))
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt) // Ctrl-C still prints the table.
	defer stop()
	end := time.Now().Add(*searchTime)
	var running sync.WaitGroup
	for range *procs {
		running.Go(func() {
			for ctx.Err() == nil && time.Now().Before(end) {
				s.runNext(ctx)
			}
		})
	}
	running.Wait()
	s.printTable()
	fmt.Printf("To continue with new seeds, pass -first %d.\n", s.nextSeed)
	if len(s.failures) > 0 {
		t.Errorf("these runs have failed:\n%s", strings.Join(s.failures, "\n"))
	}
}

func checkSearchFlags(t *testing.T) {
	if *searchTime < 0 || *procs < 1 || *first < 1 {
		t.Fatal("-search, -procs and -first must be positive")
	}
	for _, arg := range tier.Flags() {
		name, _, _ := strings.Cut(arg, "=")
		if !slices.Contains([]string{"-search", "-procs", "-first", "-workloads"}, name) {
			t.Fatalf("%s does not apply to a search; select its workloads with -workloads", name)
		}
	}
	const lastRuns = time.Minute
	if deadline, limited := t.Deadline(); limited && time.Until(deadline) < *searchTime+lastRuns {
		t.Fatal("the test would time out before the search has ended; add -timeout 0")
	}
}

func TestSearchContinuesAfterAFailure(t *testing.T) {
	fixed := func(name string, args ...string) workload {
		return workload{name, 1, func(uint64, *rand.Rand) []string { return args }}
	}
	var out strings.Builder
	s := newSearch(&out, 1, []workload{
		fixed("failing", "-search", "1s", "-procs", "0"),
		fixed("renamed", "-test.run", "^TestThatWasRenamed$"),
		fixed("passing", "-test.run", "^TestReplayCommandReflectsEverySetting$"),
	})
	for range 3 {
		s.runNext(t.Context())
	}
	s.printTable()
	for _, want := range []string{
		`replay: go test ./internal/test/simtest -search 1s -procs 0`,
		`renamed: the workload selects no test`,
		`failing +1 +1 `, `passing +1 +0 `, `all +3 +2 `,
	} {
		if !regexp.MustCompile(want).MatchString(out.String()) {
			t.Errorf("the output lacks %q:\n%s", want, &out)
		}
	}
}
