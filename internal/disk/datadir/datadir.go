// Package datadir manages the data directory of a node: its lock, its format version and the
// names of the files in it. It does not know what the stores contain.
package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Format is the version of the data directory's format that this binary reads and writes. It
// covers all that the directory holds: files, keys and records of both stores. It only ever
// goes up.
//
// Raise it with every change that a binary of the format before would misread, and have every
// released format converted: 1, 8 and 9 so far (convert.go). A record begins with a format version
// of its own, so one whose reader still knows the version before can stay as it is.
//
// A command in a log is no matter of this version: new ones wait for the range's feature level
// (K10).
const Format = 10

const (
	lockFile     = "LOCK"
	formatFile   = "FORMAT"
	formatPrefix = "almanac data directory, format "

	instanceFile = "INSTANCE"
	certsDir     = "certs"
)

// Dir is an open data directory. Only this process uses it.
type Dir struct {
	path   string
	lock   *os.File
	format uint64
}

// Open opens a data directory for this process alone, and creates it if it does not exist. The
// error says what is wrong and what to do. Its kind is Unavailable if another process uses the
// directory, Invalid if it is not a data directory, Unimplemented if this binary does not know
// the format or the system, and Corrupt if FORMAT is damaged.
func Open(path string) (*Dir, error) {
	if err := checkPlatform(); err != nil {
		return nil, err
	}
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "data directory %q", path)
	}
	if err := makeDir(path); err != nil {
		return nil, err
	}
	d := &Dir{path: path}
	if err := d.takeLock(); err != nil {
		return nil, err
	}
	err = d.checkFormat()
	if err == nil {
		err = d.finishConversion()
	}
	if err != nil {
		d.Close()
		return nil, err
	}
	return d, nil
}

// Path returns the directory's absolute path.
func (d *Dir) Path() string { return d.path }

// Log returns the directory of the log store.
func (d *Dir) Log() string { return filepath.Join(d.path, "journal") }

// State returns the directory of the state store.
func (d *Dir) State() string { return filepath.Join(d.path, "state") }

// Certs returns where the certificates of a node are by default. An operator may put them there
// before the first start.
func Certs(dir string) string { return filepath.Join(dir, certsDir) }

// Close unlocks the directory. Close the stores in it first.
func (d *Dir) Close() error { return d.lock.Close() }

func ioFault(err error, format string, args ...any) error {
	f := fault.Wrap(fault.Internal, err, format, args...).
		WithRemedy("check the disk, and that this user may read and write there")
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		f.Kind, f.Remedy = fault.DiskFull, "free space or add a disk"
	}
	return f
}

func (d *Dir) takeLock() error {
	if err := d.rejectForeign(); err != nil {
		return err
	}
	f, err := os.OpenFile(filepath.Join(d.path, lockFile), os.O_RDWR|os.O_CREATE, 0o640)
	if err != nil {
		return ioFault(err, "cannot open the lock of data directory %s", d.path)
	}
	if held, err := lock(f); err != nil || held {
		f.Close()
		if held {
			return fault.New(fault.Unavailable, "data directory %s is in use by another process", d.path).
				WithRemedy("stop the other node, or give this one a directory of its own")
		}
		return ioFault(err, "cannot lock data directory %s", d.path)
	}
	d.lock = f
	return nil
}

// rejectForeign returns an error if a directory without FORMAT contains other files than those
// that an interrupted first start leaves, and certificates.
func (d *Dir) rejectForeign() error {
	entries, err := os.ReadDir(d.path)
	if err != nil {
		return ioFault(err, "cannot read data directory %s", d.path)
	}
	foreign := ""
	for _, e := range entries {
		switch e.Name() {
		case formatFile:
			return nil
		case lockFile, formatFile + ".tmp", "lost+found", certsDir:
		default:
			foreign = e.Name()
		}
	}
	if foreign != "" {
		return fault.New(fault.Invalid, "%s is no data directory: it has no FORMAT but holds %q", d.path, foreign).
			WithRemedy("name an empty directory, or one that Almanac made")
	}
	return nil
}

func (d *Dir) checkFormat() error {
	b, err := os.ReadFile(filepath.Join(d.path, formatFile))
	if errors.Is(err, os.ErrNotExist) {
		d.format = Format
		return d.writeFormat()
	}
	if err != nil {
		return ioFault(err, "cannot read the format of data directory %s", d.path)
	}
	n, ok := parseFormat(string(b))
	d.format = n
	switch {
	case !ok || n == First && exists(d.Log()):
		return fault.New(fault.Corrupt, "data directory %s: its FORMAT file is damaged", d.path).
			WithRemedy("copy %s from another node of the same version; nothing else was read",
				filepath.Join(d.path, formatFile))
	case n > Format:
		return fault.New(fault.Unimplemented,
			"data directory %s has format %d, says its FORMAT file; this binary knows up to %d", d.path, n, Format).
			WithRemedy("start the version of Almanac that last used it, or a newer one; if none has that format the " +
				"file is damaged: copy another node's")
	case n < lastPebbleLogFormat && n != First:
		return fault.New(fault.Unimplemented,
			"data directory %s has format %d, says its FORMAT file, which no release of Almanac wrote", d.path, n).
			WithRemedy("start the build of Almanac that wrote it, or give the node an empty --data-dir: it gets " +
				"replicas from the others")
	}
	return nil
}

// SaveInstance stores the id of the instance durably.
func (d *Dir) SaveInstance(id base.InstanceID) error {
	return d.writeFile(instanceFile, fmt.Sprintf("%016x\n", uint64(id)))
}

// Instance returns the saved id of the instance; 0 if there is none yet.
func (d *Dir) Instance() (base.InstanceID, error) {
	text, ok, err := d.readFile(instanceFile)
	if err != nil || !ok {
		return 0, err
	}
	id, err := strconv.ParseUint(strings.TrimSpace(text), 16, 64)
	if err != nil || id == 0 {
		return 0, fault.New(fault.Corrupt, "data directory %s: its INSTANCE file is damaged", d.path).
			WithRemedy("give the node an empty --data-dir; it has not been a member of a cluster with this one")
	}
	return base.InstanceID(id), nil
}

func formatText(format uint64) string { return formatPrefix + strconv.FormatUint(format, 10) + "\n" }

// parseFormat parses the content of FORMAT.
func parseFormat(s string) (format uint64, ok bool) {
	text, ok := strings.CutPrefix(strings.TrimSuffix(s, "\n"), formatPrefix)
	format, err := strconv.ParseUint(text, 10, 32)
	return format, ok && err == nil
}

func (d *Dir) writeFormat() error {
	return d.writeFile(formatFile, formatText(Format))
}
