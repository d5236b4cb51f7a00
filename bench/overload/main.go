// Command overload measures one node under several kinds of overload, and prints a row for each.
// It runs on Linux, in the directory bench, whose README.md explains the rows.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

var (
	only     = flag.String("only", "", "run only the rows whose names start with this")
	binary   = flag.String("binary", "", "measure this almanac binary instead of building one")
	duration = flag.Duration("duration", 20*time.Second, "length of each overload; its baseline takes a quarter")
)

// row is one kind of overload.
type row struct {
	name      string
	unit      string // of its throughput
	memoryMiB int
	// baseline is the same work at a level that the node handles well. It may be nil.
	baseline, overload load
}

var rows = []row{
	{"results-5000", "job", 256, awaitedResults(5000, 0), awaitedResults(5000, 5000)},
	{"results-50000", "job", 256, awaitedResults(50_000, 0), awaitedResults(50_000, 50_000)},
	{"large-jobs", "job", 256, largeJobs(queues, 1), largeJobs(100, 50)},
	{"record-reads", "MB", 256, recordReads(2), recordReads(150)},
	{"flood", "job", 256, flood(8), flood(800)},
	{"idle-workers", "poll", 2048, nil, idleWorkers(1000)},
}

func main() {
	flag.Parse()
	if *duration < 2*time.Second || flag.NArg() > 0 {
		log.Fatal("-duration must be at least 2s, and there are no arguments")
	}
	selected := slices.DeleteFunc(rows, func(r row) bool { return !strings.HasPrefix(r.name, *only) })
	if len(selected) == 0 {
		log.Fatalf("no row's name starts with %q; README.md lists them", *only)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := printTable(ctx, selected); err != nil {
		log.Fatal(err)
	}
}

func printTable(ctx context.Context, rows []row) error {
	if *binary == "" {
		dir, err := os.MkdirTemp("", "almanac-overload")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		*binary = filepath.Join(dir, "almanac")
		build := exec.CommandContext(ctx, "go", "-C", "..", "build", "-trimpath", "-o", *binary, "./cmd/almanac")
		build.Env = append(os.Environ(), "CGO_ENABLED=0")
		if out, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("building Almanac: %w: %s", err, out)
		}
	}
	fmt.Println("| row | peak memory | throughput | node CPU | cores | refused | calm delay | calm restarts |")
	fmt.Println("|---|--:|--:|--:|--:|--:|--:|--:|")
	for _, r := range rows {
		if err := r.print(ctx); err != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
	}
	return nil
}

func (r row) print(ctx context.Context) error {
	got, err := runTrial(ctx, r.overload, r.memoryMiB, *duration)
	if err != nil {
		return err
	}
	throughput := fmt.Sprintf("%.0f/s", got.rate())
	cost := fmt.Sprintf("%.3g ms/%s", got.costMS(), r.unit)
	if r.baseline != nil {
		best, err := runTrial(ctx, r.baseline, r.memoryMiB, *duration/4)
		if err != nil {
			return fmt.Errorf("baseline: %w", err)
		}
		throughput += fmt.Sprintf(" (%.2f ×)", got.rate()/best.rate())
		cost += fmt.Sprintf(" (%.2f ×)", got.costMS()/best.costMS())
	}
	fmt.Printf("| %s | %d of %d MiB | %s | %s | %.2f | %d | %.2f s | %d |\n",
		r.name, got.peakMiB, r.memoryMiB, throughput, cost, got.cpu.Seconds()/got.elapsed.Seconds(),
		got.refused, got.calmDelay.Seconds(), got.calmRestarts)
	return nil
}
