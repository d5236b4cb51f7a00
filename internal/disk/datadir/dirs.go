package datadir

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// MakeDir is like os.MkdirAll, but lets the caller make the new directories durable. After creating
// each directory, it passes the parent directory to the callback `sync`.
func MakeDir(path string, mode fs.FileMode, sync func(dir string) error) error {
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return os.MkdirAll(path, mode) // succeeds for an existing directory, and otherwise reports the problem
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

// SyncDir calls fsync on a directory, which makes its entries durable.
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
		return fault.New(fault.Invalid,
			"cannot use %s as the data directory: the path or one of its parents is not a directory", path).
			WithRemedy("specify a directory, or a path that does not exist yet")
	case errors.Is(err, fs.ErrPermission) && errors.As(err, &at):
		return fault.As(ioFault(err, "cannot create data directory %s", path)).
			WithRemedy("check that this user has write permission for %s", filepath.Dir(at.Path))
	}
	return ioFault(err, "cannot create data directory %s", path)
}

func syncDir(path string) error {
	if err := SyncDir(path); err != nil {
		return ioFault(err, "cannot sync directory %s", path)
	}
	return nil
}
