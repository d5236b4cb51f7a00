package datadir

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// MakeDir is os.MkdirAll, and calls sync with each directory in which it has made one.
func MakeDir(path string, mode fs.FileMode, sync func(dir string) error) error {
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return os.MkdirAll(path, mode) // which says what is wrong, if anything is
	}
	parent := filepath.Dir(path)
	if parent != path {
		if err := MakeDir(parent, mode, sync); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(path, mode); err != nil {
		return err
	}
	return sync(parent)
}

// SyncDir makes the names in a directory durable.
func SyncDir(path string) error {
	d, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// makeDir creates a directory for data, durably.
func makeDir(path string) error {
	err := MakeDir(path, 0o750, SyncDir)
	var at *fs.PathError
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.ENOTDIR):
		return fault.New(fault.Invalid, "data directory %s: it, or something above it, is not a directory", path).
			WithRemedy("name a directory, or a path that does not exist yet")
	case errors.Is(err, fs.ErrPermission) && errors.As(err, &at):
		return fault.As(ioFault(err, "cannot create data directory %s", path)).
			WithRemedy("check that this user may write to %s", filepath.Dir(at.Path))
	}
	return ioFault(err, "cannot create data directory %s", path)
}

func syncDir(path string) error {
	if err := SyncDir(path); err != nil {
		return ioFault(err, "cannot sync directory %s", path)
	}
	return nil
}
