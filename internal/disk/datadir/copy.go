package datadir

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// tableFile matches the files of a Pebble store that are never modified once they are complete.
var tableFile = regexp.MustCompile(`^\d+\.sst$`)

// Copy copies the stores and the identity of a stopped node to the new directory `to`, and changes
// nothing in the original. It fails with Unavailable if a node is running there, and with Corrupt
// if the disk cannot read a file. A suffix from Quarantined selects those stores instead of the
// current ones.
func Copy(ctx context.Context, from, suffix, to string) error {
	if err := checkPlatform(); err != nil {
		return err
	}
	if _, err := os.Stat(filepath.Join(from, formatFile)); err != nil {
		return fault.Wrap(fault.Invalid, err, "%s is not a readable Almanac data directory", from).
			WithRemedy("specify the --data-dir of a stopped node, as a user who can read it")
	}
	switch f, err := os.Open(filepath.Join(from, lockFile)); {
	case err == nil:
		defer f.Close()
		// A read-only mount may not support locks, but no node can run on one either.
		if held, _ := lock(f); held {
			return fault.New(fault.Unavailable, "data directory %s is in use by another process", from).
				WithRemedy("stop its node first")
		}
	case !errors.Is(err, os.ErrNotExist):
		return ioFault(err, "cannot open the lock file of data directory %s", from)
	}
	original := &Dir{path: from}
	stores := []string{
		convertedDir, filepath.Base(original.Log()), filepath.Base(original.OldLog()), filepath.Base(original.State()),
	}
	for _, name := range append([]string{formatFile, instanceFile, identityFile}, stores...) {
		source := filepath.Join(from, name)
		if slices.Contains(stores, name) {
			source += suffix
		}
		err := copyTree(ctx, source, filepath.Join(to, name))
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, syscall.EIO):
			return fault.Wrap(fault.Corrupt, err, "cannot copy data directory %s", from)
		case err != nil:
			return ioFault(err, "cannot copy data directory %s", from)
		}
	}
	return nil
}

// copyTree copies a file or a directory, if it exists. It follows symbolic links, because a store
// may be on another disk, and the copy must not refer to the original.
func copyTree(ctx context.Context, from, to string) error {
	info, err := os.Stat(from)
	if errors.Is(err, os.ErrNotExist) || filepath.Base(from) == "lost+found" {
		return nil
	}
	if err == nil {
		err = errors.Join(ctx.Err(), os.MkdirAll(filepath.Dir(to), 0o700))
	}
	switch {
	case err != nil:
		return err
	case info.Mode().IsRegular():
		return copyFile(from, to)
	case !info.IsDir():
		return nil
	}
	entries, err := os.ReadDir(from)
	if err == nil {
		err = os.Mkdir(to, 0o700)
	}
	for i := 0; i < len(entries) && err == nil; i++ {
		err = copyTree(ctx, filepath.Join(from, entries[i].Name()), filepath.Join(to, entries[i].Name()))
	}
	return err
}

func copyFile(from, to string) error {
	if tableFile.MatchString(filepath.Base(from)) {
		if target, err := filepath.EvalSymlinks(from); err == nil && os.Link(target, to) == nil {
			return nil
		}
	}
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Close())
}
