package datadir

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// These files need repairFormat.
const (
	repairFile = "REPAIR"
	scrubFile  = "SCRUB"
)

// MarkRepair durably records that the state store needs a repair, unless it is already marked.
func (d *Dir) MarkRepair(reason string, now time.Time) error { return d.mark(repairFile, reason, now) }

// Repair returns what MarkRepair has recorded, or nil.
func (d *Dir) Repair() (*Marker, error) { return d.marker(repairFile) }

// ClearRepair durably removes the marker that MarkRepair wrote.
func (d *Dir) ClearRepair() error { return d.remove(repairFile) }

// KeepState quarantines a copy of the state store before a repair changes it, and returns the
// copy's path. The copy shares the SSTables of the store, so it needs almost no space at first.
// After a crash, the copy from the first attempt stays.
func (d *Dir) KeepState(m *Marker) (string, error) {
	to := d.State() + quarantineInfix + m.At.UTC().Format(quarantineTimeLayout)
	if exists(to) {
		return to, nil
	}
	partial := d.State() + ".tmp"
	err := os.RemoveAll(partial)
	if err == nil {
		err = copyTree(context.Background(), d.State(), partial)
	}
	entries, _ := os.ReadDir(partial)
	for i := 0; i < len(entries) && err == nil; i++ {
		err = syncDir(filepath.Join(partial, entries[i].Name())) // syncs a file too
	}
	if err == nil {
		err = errors.Join(syncDir(partial), os.Rename(partial, to))
	}
	if err != nil {
		return "", ioFault(err, "cannot keep a copy of the store %s", d.State())
	}
	return to, syncDir(d.path)
}

// QuarantineState moves a state store that cannot be opened aside, and returns its new path.
func (d *Dir) QuarantineState(now time.Time) (string, error) {
	to := d.State() + quarantineInfix + now.UTC().Format(quarantineTimeLayout)
	if err := os.Rename(d.State(), to); err != nil {
		return "", ioFault(err, "cannot quarantine the store %s", d.State())
	}
	return to, syncDir(d.path)
}

// DropKeptStates deletes the state stores that repairs have quarantined since the last rebuild. An
// older one may hold a replica that the rebuild has discarded instead of repairing it.
func (d *Dir) DropKeptStates() (err error) {
	for _, suffix := range Quarantined(d.path) {
		if d.hasQuarantinedLog(suffix) {
			break
		}
		err = errors.Join(err, os.RemoveAll(d.State()+suffix))
	}
	return err
}

// Rebuilt reports whether the directory holds the stores that a rebuild has quarantined.
func (d *Dir) Rebuilt() bool { return slices.ContainsFunc(Quarantined(d.path), d.hasQuarantinedLog) }

func (d *Dir) hasQuarantinedLog(suffix string) bool {
	return exists(d.Log()+suffix) || exists(d.OldLog()+suffix)
}

// QuarantinedBytes returns the size of the quarantined stores, including the files that they still
// share with the state store. It skips files that it cannot examine.
func (d *Dir) QuarantinedBytes() (total uint64) {
	for _, suffix := range Quarantined(d.path) {
		for _, store := range []string{d.State(), d.Log(), d.OldLog()} {
			entries, _ := os.ReadDir(store + suffix)
			for _, e := range entries {
				if info, err := e.Info(); err == nil {
					total += uint64(info.Size())
				}
			}
		}
	}
	return total
}

// Quarantined returns the suffixes that the names of the quarantined stores in a data directory
// have, newest first.
func Quarantined(path string) (suffixes []string) {
	entries, _ := os.ReadDir(path) // every other use of the directory reports this error
	for _, e := range slices.Backward(entries) {
		if at, ok := strings.CutPrefix(e.Name(), filepath.Base((&Dir{}).State())+quarantineInfix); ok {
			suffixes = append(suffixes, quarantineInfix+at)
		}
	}
	return suffixes
}

// MendFormat rewrites the FORMAT file if it has changed since the directory was opened.
func (d *Dir) MendFormat() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if text, _, _ := d.readFile(formatFile); text == formatText(d.format) {
		return nil
	}
	return d.writeFile(formatFile, formatText(d.format))
}

// SaveScrub durably stores the position of the scrubber.
func (d *Dir) SaveScrub(text string) error { return d.writeFile(scrubFile, text) }

// Scrub returns what SaveScrub has stored, or "" if that is missing or unreadable.
func (d *Dir) Scrub() string {
	text, _, _ := d.readFile(scrubFile)
	return text
}
