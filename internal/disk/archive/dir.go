package archive

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"

	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/words/fault"
)

// dir has the files of an archive in a directory of this machine.
type dir struct{ path string }

func (d *dir) at(name string) string { return filepath.Join(d.path, filepath.FromSlash(name)) }

func (d *dir) write(_ context.Context, name string, data []byte) error {
	return d.explained(d.replace(name, data))
}

func (d *dir) replace(name string, data []byte) error {
	for _, folder := range []string{d.at(chunks), filepath.Dir(d.at(name))} {
		if err := datadir.MakeDir(folder, 0o700, syncDir); err != nil {
			return err
		}
	}
	f, err := os.CreateTemp(d.at(chunks), ".new-*") // Prune removes what is left there
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	if err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err == nil {
		err = os.Rename(f.Name(), d.at(name))
	}
	if err != nil {
		_ = os.Remove(f.Name())
		return err
	}
	return syncDir(filepath.Dir(d.at(name)))
}

// syncDir makes the names in a directory durable, where that is possible: Windows and some network file systems sync only files.
func syncDir(path string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	err := datadir.SyncDir(path)
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, syscall.EINVAL) {
		return nil
	}
	return err
}

func (d *dir) read(_ context.Context, name string) ([]byte, error) {
	data, err := os.ReadFile(d.at(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return data, d.explained(err)
}

func (d *dir) list(ctx context.Context, folder string) (all []file, err error) {
	err = filepath.WalkDir(d.at(folder), func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		info, err := entry.Info()
		if errors.Is(err, fs.ErrNotExist) { // it went meanwhile
			return nil
		}
		if err != nil {
			return err
		}
		name, err := filepath.Rel(d.path, path)
		all = append(all, file{filepath.ToSlash(name), info.Size(), info.ModTime()})
		return errors.Join(err, ctx.Err())
	})
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return all, d.explained(err)
}

func (d *dir) remove(_ context.Context, name string) error {
	err := os.Remove(d.at(name))
	if strings.HasPrefix(name, chunks) {
		_ = os.Remove(filepath.Dir(d.at(name))) // fails unless it was the last one of a backup
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return d.explained(err)
}

// explained says what users can do about an error.
func (d *dir) explained(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		return fault.Wrap(fault.PermissionDenied, err, "no access to %s", d.path).WithRemedy("run the command as a user who may read and write there")
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fault.Wrap(fault.DiskFull, err, "no space left in %s", d.path).WithRemedy("make room in %s: almanac backup prune %s --keep 30d", d.path, fault.Word(d.path))
	case errors.Is(err, syscall.ENOTDIR):
		return fault.Wrap(fault.Invalid, err, "%s is no directory", d.path).WithRemedy("name one; it need not exist yet")
	}
	return fault.Wrap(fault.Unavailable, err, "%s cannot be used", d.path).WithRemedy("look at that disk, or name another directory")
}
