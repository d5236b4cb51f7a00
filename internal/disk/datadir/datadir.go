// Package datadir manages the data directory of a node: its lock, its format version and the names
// of the files in it. It does not interpret the contents of the stores.
package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A format defines the files in a data directory, and the keys and records of the log store and the
// state store. The format of a directory never decreases.
//
// Each release that adds a feature level also adds a format, so that earlier releases refuse to
// start once the level is in use. Provide a conversion from every released format; so far these are
// 1 and 8 to 15 (see convert.go). Each record starts with its own format version, so an old record
// needs no conversion as long as its decoder still supports it.
const (
	// Format is the format of a directory until Dir.Finalize raises it. That includes a new
	// directory, because its node may join a cluster that still runs an earlier release. The
	// journal and Pebble must write only what the release of the directory's format can read.
	Format = 10
	// FinalFormat is the newest format that this binary supports.
	FinalFormat = 16
)

// levelFormats holds the format of each feature level at which a cluster can run.
var levelFormats = map[uint32]uint64{9: 15, 10: FinalFormat}

const (
	lockFile     = "LOCK"
	formatFile   = "FORMAT"
	formatPrefix = "almanac data directory, format "

	instanceFile = "INSTANCE"
	certsDir     = "certs"
)

// Dir is an open data directory, which this process has locked for exclusive use.
type Dir struct {
	path string
	lock *os.File

	mu     sync.Mutex // guards format and closed once the node is running
	format uint64
	closed bool
}

// Open opens and locks a data directory, and creates the directory if it does not exist. Its errors
// include a remedy and have these kinds:
//   - Unavailable: another process is using the directory.
//   - Invalid: the path is not a data directory.
//   - Unimplemented: this binary does not support the data format or the operating system.
//   - Corrupt: the FORMAT file is corrupt.
func Open(path string) (*Dir, error) {
	if err := checkPlatform(); err != nil {
		return nil, err
	}
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot resolve the path of data directory %q", path)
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

// Certs returns the default directory for a node's certificates, within the data directory dir. An
// administrator can put certificates there before the node first starts.
func Certs(dir string) string { return filepath.Join(dir, certsDir) }

// Close unlocks the directory. Close the stores in it first.
func (d *Dir) Close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.closed = true
	unlock(d.lock)
	return d.lock.Close()
}

func ioFault(err error, format string, args ...any) error {
	f := fault.Wrap(fault.Internal, err, format, args...).
		WithRemedy("check the disk, and that this user has read and write permission for the path")
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		f.Kind, f.Remedy = fault.DiskFull, "free some disk space, or add a disk"
	}
	return f
}

func (d *Dir) takeLock() error {
	if err := d.rejectForeign(); err != nil {
		return err
	}
	f, err := os.OpenFile(filepath.Join(d.path, lockFile), os.O_RDWR|os.O_CREATE, 0o640)
	if err != nil {
		return ioFault(err, "cannot open the lock file of data directory %s", d.path)
	}
	if held, err := lock(f); err != nil || held {
		f.Close()
		if held {
			return fault.New(fault.Unavailable, "data directory %s is in use by another process", d.path).
				WithRemedy("stop the other node, or give this node its own data directory")
		}
		return ioFault(err, "cannot lock data directory %s", d.path)
	}
	d.lock = f
	return nil
}

// rejectForeign returns an error if the directory appears to belong to another program. A directory
// with a FORMAT file is always accepted. Any other directory may contain only certificates,
// lost+found, and files left by an interrupted first start.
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
		return fault.New(fault.Invalid, "%s is not an Almanac data directory: it has no FORMAT file, but contains %q",
			d.path, foreign).
			WithRemedy("specify an empty directory, or one that Almanac created")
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
	case !ok || n == FirstFormat && exists(d.Log()):
		return fault.New(fault.Corrupt, "data directory %s: its FORMAT file is corrupt", d.path).
			WithRemedy(
				"copy %s from another node that runs the same version; the rest of the directory has not been read",
				filepath.Join(d.path, formatFile))
	case n > FinalFormat:
		return fault.New(fault.Unimplemented,
			"data directory %s has format %d according to its FORMAT file, but this binary supports only formats "+
				"up to %d", d.path, n, FinalFormat).
			WithRemedy("run the version of Almanac that last used the directory, or a newer one; if no version has " +
				"that format, the " +
				"FORMAT file is corrupt: copy it from another node")
	case n < lastPebbleLogFormat && n != FirstFormat:
		return fault.New(fault.Unimplemented,
			"data directory %s has format %d according to its FORMAT file, but no release of Almanac uses that format",
			d.path, n).
			WithRemedy("run the build of Almanac that wrote the directory, or give the node an empty --data-dir so " +
				"that it receives " +
				"replicas from the other nodes")
	}
	return nil
}

// SaveInstance durably stores the node's instance ID, a random number that changes whenever the
// node's stores are replaced.
func (d *Dir) SaveInstance(id base.InstanceID) error {
	return d.writeFile(instanceFile, fmt.Sprintf("%016x\n", uint64(id)))
}

// Instance returns the saved instance ID, or 0 if there is none yet. The instance ID is a random
// number that changes whenever the node's stores are replaced.
func (d *Dir) Instance() (base.InstanceID, error) {
	text, ok, err := d.readFile(instanceFile)
	if err != nil || !ok {
		return 0, err
	}
	id, err := strconv.ParseUint(strings.TrimSpace(text), 16, 64)
	if err != nil || id == 0 {
		return 0, fault.New(fault.Corrupt, "data directory %s: its INSTANCE file is corrupt", d.path).
			WithRemedy(
				"give the node an empty --data-dir; the node has never joined a cluster with the current directory")
	}
	return base.InstanceID(id), nil
}

func formatText(format uint64) string { return formatPrefix + strconv.FormatUint(format, 10) + "\n" }

// parseFormat extracts the format number from the contents of the FORMAT file.
func parseFormat(s string) (format uint64, ok bool) {
	text, ok := strings.CutPrefix(strings.TrimSuffix(s, "\n"), formatPrefix)
	format, err := strconv.ParseUint(text, 10, 32)
	return format, ok && err == nil
}

func (d *Dir) writeFormat() error {
	return d.writeFile(formatFile, formatText(Format))
}
