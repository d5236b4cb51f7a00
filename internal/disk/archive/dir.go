package archive

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
)

// dir stores the files of an archive in a local directory.
type dir struct{ path string }

func (d *dir) at(name string) string { return filepath.Join(d.path, filepath.FromSlash(name)) }

func (d *dir) sub(folder string) files { return &dir{d.at(folder)} }

// blockChunks puts a file in place of the empty chunk folder. Release 2026-12-25 ignores manifests
// that it cannot read when it creates a backup, and only this stops it from storing unencrypted
// data. A failure is ignored, because it does not affect the encrypted backups.
func (d *dir) blockChunks() {
	_ = syscall.Rmdir(d.at(chunks))
	if f, err := os.OpenFile(d.at(chunks), os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600); err == nil {
		_ = f.Close()
	}
}

func (d *dir) write(_ context.Context, name string, data []byte) error {
	err := d.explain(d.replace(name, data))
	if fault.KindOf(err) == fault.DiskFull {
		return refusedWrite{err}
	}
	if err != nil {
		return err
	}
	return d.explain(syncDir(filepath.Dir(d.at(name))))
}

func (d *dir) replace(name string, data []byte) error {
	for _, folder := range []string{d.at(chunks), filepath.Dir(d.at(name))} {
		if err := datadir.MakeDir(folder, 0o700, syncDir); err != nil {
			return err
		}
	}
	f, err := os.CreateTemp(d.at(chunks), ".new-*") // Prune removes temporary files that are left behind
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
	}
	return err
}

// syncDir makes the entries of a directory durable, if possible. Windows and some network file
// systems can sync only files.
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
	return data, d.explain(err)
}

// list returns the files in a folder. Like dir.read, it follows symbolic links. It skips subfolders
// that do not belong to the archive, because they may be unreadable.
func (d *dir) list(ctx context.Context, folder string) (all []file, err error) {
	entries, err := os.ReadDir(d.at(folder))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, d.explain(err)
	}
	for _, entry := range entries {
		name := folder + entry.Name()
		info, err := os.Stat(d.at(name))
		switch {
		case errors.Is(err, fs.ErrNotExist): // Another process has just removed it.
		case err != nil:
			if ownFile.MatchString(name) || chunkFolder.MatchString(name) {
				return nil, d.explain(err)
			}
		case info.Mode().IsRegular():
			all = append(all, file{name, info.Size(), info.ModTime()})
		case info.IsDir() && chunkFolder.MatchString(name):
			below, err := d.list(ctx, name+"/")
			if err != nil {
				return nil, err
			}
			all = append(all, below...)
		}
	}
	return all, ctx.Err()
}

func (d *dir) keepsRemoved() bool { return false }

func (d *dir) remove(_ context.Context, name string) error {
	err := os.Remove(d.at(name))
	if folder := path.Dir(name); chunkFolder.MatchString(folder) {
		// Remove the chunk folder if it is empty. Do not use os.Remove: if the folder is a symbolic
		// link, os.Remove would delete the link even though its target still has files.
		_ = syscall.Rmdir(d.at(folder))
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return d.explain(err)
}

// explain converts a file system error to a fault with a remedy.
func (d *dir) explain(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		return fault.Wrap(fault.PermissionDenied, err, "no access to %s",
			d.path).WithRemedy("run the command as a user with read and write permission for that directory")
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fault.Wrap(fault.DiskFull, err, "no space left in %s",
			d.path).WithRemedy(noSpaceRemedy)
	case errors.Is(err, syscall.ENOTDIR):
		return fault.Wrap(fault.Invalid, err, "%s is not a directory",
			d.path).WithRemedy("specify a directory; it need not exist yet")
	}
	return fault.Wrap(fault.Unavailable, err, "cannot access the backup directory %s",
		d.path).WithRemedy("check that disk, or specify another directory")
}
