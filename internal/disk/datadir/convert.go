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
	// lastPebbleLogFormat is the last data format whose log store was a Pebble store, in the
	// directory OldLog. ReplaceLog replaces that store with a journal.
	lastPebbleLogFormat = 8
)

const (
	convertingDir   = "converting" // holds the new data directory while Convert writes it
	convertedDir    = "converted"  // the name of convertingDir once it is complete
	formerDirPrefix = "format-"    // followed by the old format number; holds the replaced data directory
)

// OldLog returns the directory that held the log store before format 9.
func (d *Dir) OldLog() string { return filepath.Join(d.path, "log") }

// pebbleFile matches the names of the entries in the directory of a Pebble store.
var pebbleFile = regexp.MustCompile(
	`^(\d{6,}\.(log|sst)|(MANIFEST|OPTIONS)-\d+|marker\.[a-z-]+\.\d+\..+|LOCK|staging)$`)

// isPebbleStore reports whether a directory holds a Pebble store, intact or not. An empty mount
// point does not, nor does a directory in which an operator keeps log files.
func isPebbleStore(path string) bool {
	entries, _ := os.ReadDir(path)
	return slices.ContainsFunc(entries, func(e os.DirEntry) bool {
		return strings.HasPrefix(e.Name(), "MANIFEST-") || strings.HasPrefix(e.Name(), "marker.manifest.")
	})
}

// HasOldLog reports whether OldLog holds a log store of format 8 or earlier.
func (d *Dir) HasOldLog() bool { return isPebbleStore(d.OldLog()) }

// checkOldLog fails if the directory has an old format and a state store, but no log store.
// Converting such a directory would create an empty log, which would hide the real one if that
// reappeared.
func (d *Dir) checkOldLog() error {
	if d.format > lastPebbleLogFormat || d.HasOldLog() || exists(d.Log()) || !exists(d.State()) {
		return nil
	}
	return fault.New(fault.Corrupt, "data directory %s has format %d, but its log store %s is missing",
		d.path, d.format, d.OldLog()).
		WithRemedy("mount or copy the log store there, then start the node again")
}

// Upgrade raises FORMAT to the current format, so that earlier releases reject the directory. Call
// it before the journal is opened. It fails with Corrupt, and changes nothing, if the log store
// that still has to be converted is missing.
func (d *Dir) Upgrade() error {
	if err := d.checkOldLog(); err != nil || d.format == Format {
		return err
	}
	if err := d.writeFormat(); err != nil {
		return err
	}
	d.format = Format
	return nil
}

// ReplaceLog installs the directory from, a durable copy of OldLog in the journal's format, as the
// log store. The caller must have checked that the existing journal, if any, holds no records.
// After a crash, the data directory has either the complete copy or a journal without records. In
// the second case, the next startup converts OldLog again.
//
// No other code deletes the old log store, because only here is it known to be obsolete.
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

// removeFiles removes the files in dir whose names match, and then dir itself if it is empty.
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
		_ = os.Remove(dir) // This fails for a mount point, which may stay.
	}
	return nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// Outdated reports whether the directory has the format First. If so, Convert must run before the
// stores are opened for any other purpose.
func (d *Dir) Outdated() bool { return d.format == FirstFormat }

// Convert replaces the stores and the identity of an outdated directory. It calls write to create
// the new ones in an empty directory. The old ones are kept in Former, a complete data directory
// that the old release can still open. If a crash interrupts Convert, the next Open either
// completes the conversion or leaves the directory outdated.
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

// Former returns the directory in which Convert keeps the old stores and identity.
func (d *Dir) Former() string {
	return filepath.Join(d.path, formerDirPrefix+strconv.Itoa(FirstFormat))
}

// finishConversion moves the contents of convertedDir into place, if that directory exists. It
// updates FORMAT first, so that the old release rejects a partly converted directory.
func (d *Dir) finishConversion() error {
	from := filepath.Join(d.path, convertedDir)
	former := &Dir{path: d.Former()}
	// A directory of this name is the result of Convert only if a conversion is in progress.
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
			continue // an interrupted run has already moved this part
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
