package salvage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/server/node"
)

// memoryBudget is divided among the stores of all directories, like a node's --memory.
const memoryBudget = 256 << 20

// location identifies the current stores of a data directory, or the quarantined ones whose names
// have a suffix.
type location struct{ path, suffix string }

func (l location) String() string {
	if l.suffix == "" {
		return l.path
	}
	return filepath.Join(l.path, "*"+l.suffix)
}

// directories holds open copies of data directories.
type directories struct {
	scratch string
	paths   []location
	failed  context.CancelCauseFunc
	open    []*node.Stores
	sources []*Source
	cluster base.ClusterID
	skipped []string
}

// Directories copies data directories to a new directory below scratch, salvages the copies, and
// calls `use` with the result. It skips a directory whose stores are corrupt or empty, as long as
// another one is usable. Quarantined stores count as further directories. It deletes the copies
// before it returns.
//
// If ctx ends or the scratch directory fails, a store may be blocked in a write. Directories then
// abandons the stores without closing them, so the process should exit.
func Directories(ctx context.Context, scratch string, paths []string, use func(context.Context, *Salvage) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	scratch, err := os.MkdirTemp(scratch, "almanac-salvage-")
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "cannot create a scratch directory").WithRemedy(scratchRemedy)
	}
	d := &directories{scratch: scratch, failed: cancel}
	for _, path := range paths {
		for _, suffix := range append([]string{""}, datadir.Quarantined(path)...) {
			d.paths = append(d.paths, location{path, suffix})
		}
	}
	var s *Salvage
	err = await(ctx, func() (err error) {
		s, err = d.salvage(ctx)
		return err
	})
	if err == nil {
		err = use(ctx, s)
	}
	if ctx.Err() == nil {
		_ = await(ctx, d.close) // the copies' data is no longer needed
	} else if err != nil {
		err = explainFull(context.Cause(ctx))
	}
	// An abandoned store may still create files.
	for attempts := 1; ; attempts++ {
		if removeErr := os.RemoveAll(scratch); removeErr == nil || attempts == 10 {
			return errors.Join(err, removeErr)
		}
	}
}

// await runs f, but returns early if ctx ends.
func await(ctx context.Context, f func() error) error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	select {
	case err := <-done:
		return explainFull(err)
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (d *directories) copyOf(i int) string { return filepath.Join(d.scratch, strconv.Itoa(i+1)) }

func (d *directories) salvage(ctx context.Context) (*Salvage, error) {
	for i, from := range d.paths {
		path := from.String()
		err := datadir.Copy(ctx, from.path, from.suffix, d.copyOf(i))
		if err == nil {
			err = d.add(from, d.copyOf(i))
		}
		if fault.KindOf(err) == fault.Corrupt {
			d.skipped = append(d.skipped, d.describe(path+": "+err.Error()))
		} else if err != nil {
			return nil, err
		}
	}
	if len(d.sources) == 0 {
		return nil, fault.New(fault.Corrupt, "no data directory is usable: %s", strings.Join(d.skipped, "; ")).
			WithRemedy("add the directory of another node with --data-dir, or restore the last backup")
	}
	s, err := From(ctx, d.cluster, d.sources)
	if err != nil {
		if len(d.skipped) > 0 {
			err = fmt.Errorf("%w; skipped %s", err, strings.Join(d.skipped, "; "))
		}
		return nil, err
	}
	for _, text := range s.Report.Skipped {
		d.skipped = append(d.skipped, d.describe(text))
	}
	s.Report.Skipped = d.skipped
	return s, nil
}

// describe returns the first line of an error about a copy, with the paths of the originals.
func (d *directories) describe(text string) string {
	text, _, _ = strings.Cut(text, "\n")
	for i, from := range slices.Backward(d.paths) { // the copy "10" comes before its prefix "1"
		for _, store := range []string{"journal", "state"} {
			text = strings.ReplaceAll(text, filepath.Join(d.copyOf(i), store),
				filepath.Join(from.path, store+from.suffix))
		}
		text = strings.ReplaceAll(text, d.copyOf(i), from.path)
	}
	return strings.TrimSpace(text)
}

const scratchRemedy = "specify another directory with --scratch-dir; on the file system of the data directories, " +
	"the copies need the least space"

func explainFull(err error) error {
	if fault.KindOf(err) == fault.DiskFull {
		return fault.Wrap(fault.DiskFull, err, "the scratch directory has too little space").WithRemedy(scratchRemedy)
	}
	return err
}

func (d *directories) add(from location, copied string) error {
	path := from.String()
	stores, err := node.OpenCopy(copied, memoryBudget/int64(len(d.paths)), d.failed)
	switch kind := fault.KindOf(err); kind {
	case 0:
	case fault.Corrupt, fault.DiskFull:
		return err
	default: // The cause may lie outside the directory, so skipping it could lose data needlessly.
		return fault.New(kind, "cannot open the copy of %s: %s", path, d.describe(err.Error())).
			WithRemedy("fix the cause, or omit this directory")
	}
	d.open = append(d.open, stores)
	switch {
	case stores.Cluster.IsZero():
		d.skipped = append(d.skipped, path+": its node never joined a cluster")
		return nil
	case len(d.sources) > 0 && stores.Cluster != d.cluster:
		return fault.New(fault.Invalid, "%s belongs to cluster %s, but %s belongs to cluster %s",
			d.sources[0].Name, d.cluster, path, stores.Cluster).
			WithRemedy("specify only the data directories of one cluster")
	}
	// A repair quarantines a state store without its log.
	if _, err := os.Stat(filepath.Join(from.path, "journal"+from.suffix)); stores.LogLost != nil &&
		(from.suffix == "" || err == nil) {
		d.skipped = append(d.skipped, d.describe(
			fmt.Sprintf("the log of %s, so that directory lacks its most recent writes: %v", path, stores.LogLost)))
	}
	d.cluster = stores.Cluster
	d.sources = append(d.sources, &Source{
		Name: path, Log: stores.Log, State: stores.State, LogLost: stores.LogLost != nil,
	})
	return nil
}

func (d *directories) close() (err error) {
	for _, stores := range d.open {
		err = errors.Join(err, stores.Close())
	}
	return err
}
