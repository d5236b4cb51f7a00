package datadir

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// FirstFormat is the data format of the first release. Convert upgrades a directory from this
	// format.
	FirstFormat = 1
	// lastPebbleLogFormat is the last data format in which the log store was a Pebble database,
	// located in Dir.OldLog. Later formats use package journal instead; see Dir.ReplaceLog.
	lastPebbleLogFormat = 8
)

const (
	convertingDir   = "converting" // holds the new data directory while Convert writes it
	convertedDir    = "converted"  // convertingDir is renamed to this once the new data directory is complete
	formerDirPrefix = "format-"    // a conversion from format N keeps the old files in "format-N"
)

// OldLog returns the directory that held the log store before format 9.
func (d *Dir) OldLog() string { return filepath.Join(d.path, "log") }

// pebbleFile matches the names of the entries in the directory of a Pebble store.
var pebbleFile = regexp.MustCompile(
	`^(\d{6,}\.(log|sst)|(MANIFEST|OPTIONS)-\d+|marker\.[a-z-]+\.\d+\..+|LOCK|staging)$`)

// isPebbleStore reports whether a directory contains a Pebble store, even a corrupt one. It looks
// for Pebble's manifest, so an empty mount point or an unrelated directory of log files does not
// count.
func isPebbleStore(path string) bool {
	entries, _ := os.ReadDir(path)
	return slices.ContainsFunc(entries, func(e os.DirEntry) bool {
		return strings.HasPrefix(e.Name(), "MANIFEST-") || strings.HasPrefix(e.Name(), "marker.manifest.")
	})
}

// HasOldLog reports whether OldLog holds a log store of format 8 or earlier.
func (d *Dir) HasOldLog() bool { return isPebbleStore(d.OldLog()) }

// checkOldLog fails if an old-format data directory has a state store but no log store, for example
// because a disk is not mounted. A conversion would create an empty log store in that case, and the
// node would ignore the real one when it reappeared.
func (d *Dir) checkOldLog() error {
	if d.format > lastPebbleLogFormat || d.HasOldLog() || exists(d.Log()) || !exists(d.State()) {
		return nil
	}
	return fault.New(fault.Corrupt, "data directory %s has format %d, but its log store %s is missing",
		d.path, d.format, d.OldLog()).
		WithRemedy("mount or copy the log store there, then start the node again")
}

// Upgrade raises the number in the FORMAT file to Format, so that earlier releases reject the
// directory. Call Upgrade before opening the journal.
//
// If the directory's format requires an old log store and that store is missing, Upgrade changes
// nothing and returns a Corrupt error.
func (d *Dir) Upgrade() error {
	if err := d.checkOldLog(); err != nil || d.format >= Format {
		return err
	}
	if err := d.writeFormat(); err != nil {
		return err
	}
	d.format = Format
	return nil
}

// Finalize converts the directory to the format of a feature level, after which the releases below
// that level refuse to open it. It replaces one file atomically, so a crash leaves either format.
// It is idempotent, and safe for concurrent use.
func (d *Dir) Finalize(level uint32) error {
	format := levelFormats[level]
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.format >= format {
		return nil
	}
	if d.closed { // another process may own the directory by now
		return fault.New(fault.Stopped, "the node is shutting down")
	}
	err := d.writeFile(formatFile, formatText(format))
	if err == nil {
		d.format = format
	}
	return err
}

// Supports reports whether Finalize has converted the directory for a feature level.
func (d *Dir) Supports(level uint32) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.format >= levelFormats[level]
}

// ReplaceLog installs a converted log store, called the journal, and deletes the old Pebble log
// store. `from` is the directory of the converted store. The caller must first make that directory
// durable, and check that any existing journal is empty.
//
// After a crash, the journal is either complete or empty. If it is empty, the next startup repeats
// the conversion.
//
// Only ReplaceLog deletes the old log store, because no other code can be sure that the store is
// obsolete.
func (d *Dir) ReplaceLog(from string) error {
	if err := d.Upgrade(); err != nil {
		return err
	}
	if err := removeFiles(d.Log(), journalFile); err != nil {
		return err
	}
	if err := os.Rename(from, d.Log()); err != nil {
		return ioFault(err, "cannot rename %s", from)
	}
	if err := syncDir(d.path); err != nil {
		return err
	}
	return removeFiles(d.OldLog(), pebbleFile)
}

var (
	journalFile = regexp.MustCompile(`^(\d{9}\.log|spare|HEAD)$`)
	ownFile     = regexp.MustCompile(`^(` + lockFile + `|` + formatFile + `)$`)
)

// removeFiles removes the files in dir whose names match the regular expression. If that leaves dir
// empty, it removes dir too.
func removeFiles(dir string, names *regexp.Regexp) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	foreign := false
	for _, e := range entries {
		if names.MatchString(e.Name()) {
			err = errors.Join(err, os.Remove(filepath.Join(dir, e.Name())))
		} else {
			foreign = true
		}
	}
	if err != nil {
		return ioFault(err, "cannot remove the obsolete files in %s", dir)
	}
	if !foreign {
		_ = os.Remove(dir) // This fails if dir is a mount point, which is harmless.
	}
	return nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// Outdated reports whether the directory still has the data format of the first release
// (FirstFormat). In that case, call Convert before using the stores.
func (d *Dir) Outdated() bool { return d.format == FirstFormat }

// Convert upgrades a data directory from FirstFormat to the current format. The callback `write`
// must create the new stores and identity file in the empty directory `to`. Convert then moves them
// into place. It moves the old files to Dir.Former, where the old release can still open them.
//
// If a crash interrupts Convert, the next Open either completes the conversion or leaves the
// directory in the old format.
func (d *Dir) Convert(write func(to *Dir) error) error {
	if err := d.checkOldLog(); err != nil {
		return err
	}
	path := filepath.Join(d.path, convertingDir)
	if exists(path) {
		if err := (&Dir{path: path}).rejectForeign(); err != nil {
			return fault.As(err).WithRemedy(
				"move %s elsewhere: the conversion of the data directory needs that path for its temporary files", path)
		}
	}
	if err := os.RemoveAll(path); err != nil {
		return ioFault(err, "cannot remove %s", path)
	}
	to, err := Open(path)
	if err != nil {
		return err
	}
	if err := errors.Join(write(to), to.Close()); err != nil {
		_ = os.RemoveAll(path) // if this fails, the next attempt removes the directory
		return err
	}
	if err := syncDir(path); err != nil {
		return err
	}
	if err := os.Rename(path, filepath.Join(d.path, convertedDir)); err != nil {
		return ioFault(err, "cannot rename %s", path)
	}
	return d.finishConversion()
}

// Former returns the directory in which Convert preserves the node's old-format stores and
// identity.
func (d *Dir) Former() string {
	return filepath.Join(d.path, formerDirPrefix+strconv.Itoa(FirstFormat))
}

// finishConversion completes a conversion by moving the new files from convertedDir into the data
// directory. It does nothing if no conversion is in progress. It updates the FORMAT file first, so
// that the old release will refuse to open a partly converted directory.
func (d *Dir) finishConversion() error {
	from := filepath.Join(d.path, convertedDir)
	former := &Dir{path: d.Former()}
	// Do nothing unless a conversion is in progress. If none is, a directory with the name
	// convertedDir was not created by Convert, and must be left alone.
	if !exists(filepath.Join(from, formatFile)) || !d.Outdated() && !exists(former.path) {
		return nil
	}
	if err := makeDir(former.path); err != nil {
		return err
	}
	if err := errors.Join(former.writeFile(formatFile, formatText(FirstFormat)), d.writeFormat()); err != nil {
		return err
	}
	file := func(name string) func(*Dir) string { return func(d *Dir) string { return filepath.Join(d.path, name) } }
	next := &Dir{path: from}
	for _, part := range []struct{ old, new func(*Dir) string }{
		{file(identityFile), file(identityFile)}, {file(instanceFile), file(instanceFile)}, {(*Dir).OldLog, (*Dir).Log},
		{(*Dir).State, (*Dir).State},
	} {
		if _, err := os.Stat(part.new(next)); errors.Is(err, os.ErrNotExist) {
			continue // an earlier, interrupted call has already moved this file or store
		}
		for _, move := range [][2]string{{part.old(d), part.old(former)}, {part.new(next), part.new(d)}} {
			err := os.Rename(move[0], move[1])
			if err != nil && !errors.Is(err, os.ErrNotExist) {
				return ioFault(err, "cannot move %s while converting the data directory", move[0])
			}
			if err := errors.Join(syncDir(filepath.Dir(move[1])), syncDir(filepath.Dir(move[0]))); err != nil {
				return err
			}
		}
	}
	d.format = Format
	if err := removeFiles(from, ownFile); err != nil {
		return err
	}
	return syncDir(d.path)
}
