package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

// The command headline measures the main results in one run.
const headlineCommand = "headline"

// headlineSettings are the values of the command's flags.
type headlineSettings struct {
	settings
	cronosDB     string // an absolute path, or empty
	onlyCronosDB bool
}

func parseHeadline(args []string, w io.Writer) (*headlineSettings, error) {
	s := &headlineSettings{}
	flags := flag.NewFlagSet("bench "+headlineCommand, flag.ContinueOnError)
	flags.SetOutput(w)
	flags.StringVar(&s.cronosDB, "cronosdb", "", fmt.Sprintf(
		"directory with CronosDB's programs %s; without it, their rows are omitted", cronosPrograms))
	flags.BoolVar(&s.onlyCronosDB, "only-cronosdb", false, "measure only the rows of CronosDB")
	flags.IntVar(&s.repeat, "repeat", 3, "number of times to run each comparison; the table shows medians")
	flags.DurationVar(&s.duration, "duration", 3*time.Second, "how long each load is measured")
	flags.DurationVar(&s.warmup, "warmup", time.Second, "how long each load runs before it is measured")
	if err := flags.Parse(args); err != nil {
		return nil, err
	}
	switch {
	case flags.NArg() > 0:
		return nil, fmt.Errorf("unexpected argument %q: %s accepts only flags", flags.Arg(0), flags.Name())
	case s.repeat < 1 || s.duration <= 0 || s.warmup < 0:
		return nil, errors.New("-repeat and -duration must be positive, and -warmup must not be negative")
	case s.cronosDB == "" && !s.onlyCronosDB:
		return s, nil
	}
	dir, err := filepath.Abs(s.cronosDB)
	if err != nil {
		return nil, err
	}
	s.cronosDB = dir
	return s, checkCronosDB(dir)
}

// checkHeadlineSupport fails before the long run does, if the machine lacks a prerequisite.
func checkHeadlineSupport() error {
	if err := localcluster.CheckNetworkSupport(); err != nil {
		return fmt.Errorf("cannot cap the links of the nodes: %w", err)
	}
	for _, program := range []string{"node", "npm", "micromamba"} {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("the rows of Node.js need %s: %w", program, err)
		}
	}
	return nil
}

func runHeadline(ctx context.Context, args []string, out, errOut io.Writer) error {
	s, err := parseHeadline(args, errOut)
	if err != nil {
		return err
	}
	h := newHeadline(s.cronosDB != "")
	if s.onlyCronosDB {
		h = &headline{}
		h.cronosDB()
	} else if err := checkHeadlineSupport(); err != nil {
		return err
	}
	b := newBench(s.settings, errOut)
	defer b.cleanUp()
	if s.cronosDB == "" {
		b.logf("omitting the rows of CronosDB, because -cronosdb is not set")
	}
	if err := b.prepare(ctx); err != nil {
		return err
	}
	b.programs.cronosDB = s.cronosDB
	if !s.onlyCronosDB {
		if err := b.installClients(ctx); err != nil {
			return err
		}
	}
	if err := b.runPhases(ctx, h.phases); err != nil {
		return err
	}
	fmt.Fprint(out, b.origin)
	fmt.Fprintf(out, "Installed peers: %s.\n", strings.Join(b.origin.Peers, ", "))
	fmt.Fprintf(out, "Median of %d; each load measured for %s after %s of warm-up.\n", s.repeat, s.duration, s.warmup)
	fmt.Fprint(out, h.table(b.samples))
	return b.failure()
}
