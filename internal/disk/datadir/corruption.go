package datadir

import (
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	identityFile         = "IDENTITY"
	corruptionFile       = "DAMAGED"
	rejectedFile         = "REFUSED"
	quarantineInfix      = ".damaged-"
	identityPrefix       = "almanac identity, crc32c "
	quarantineTimeLayout = "20060102T150405.000Z"
	identityTemplate     = identityPrefix + "%08x\n%s\n"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// SaveIdentity durably writes the node's identity to a separate file, so that the identity survives
// even if the log store and the state store are both lost.
func (d *Dir) SaveIdentity(record []byte) error {
	return d.writeFile(identityFile, fmt.Sprintf(identityTemplate, crc32.Checksum(record, castagnoli), record))
}

// Identity returns the saved identity. ok is false if there is none. It fails with Corrupt if the
// file is corrupt.
func (d *Dir) Identity() (record []byte, ok bool, err error) {
	text, ok, err := d.readFile(identityFile)
	if err != nil || !ok {
		return nil, false, err
	}
	var sum uint32
	head, body, _ := strings.Cut(text, "\n")
	record = []byte(strings.TrimSuffix(body, "\n"))
	if n, err := fmt.Sscanf(head, identityPrefix+"%x", &sum); n != 1 ||
		err != nil || sum != crc32.Checksum(record, castagnoli) {
		return nil, false, fault.New(fault.Corrupt, "data directory %s: its IDENTITY file is corrupt", d.path).
			WithRemedy("restore %s from a copy", filepath.Join(d.path, identityFile))
	}
	return record, true, nil
}

// Marker is the content of a file that records corruption.
type Marker struct {
	Reason string
	At     time.Time // zero if an operator has created the file by hand, or it is corrupt
}

// Forced reports whether an operator has asked to act without any confirmation.
func (m *Marker) Forced() bool { return m.Reason == "force" }

// mark durably writes a marker file, unless it exists.
func (d *Dir) mark(name, reason string, now time.Time) error {
	if m, err := d.marker(name); m != nil || err != nil {
		return err
	}
	return d.writeFile(name, now.UTC().Format(quarantineTimeLayout)+"\n"+reason+"\n")
}

func (d *Dir) marker(name string) (*Marker, error) {
	text, ok, err := d.readFile(name)
	if !ok {
		return nil, err
	}
	head, rest, _ := strings.Cut(strings.TrimSpace(text), "\n")
	at, err := time.Parse(quarantineTimeLayout, head)
	if err != nil {
		return &Marker{Reason: strings.TrimSpace(text)}, nil
	}
	return &Marker{rest, at}, nil
}

// MarkCorrupt durably writes the marker file `DAMAGED`, which makes the next startup quarantine
// both stores. An existing marker is left unchanged.
func (d *Dir) MarkCorrupt(reason string, now time.Time) error {
	return d.mark(corruptionFile, reason, now)
}

// Corruption returns what MarkCorrupt has recorded, or nil.
func (d *Dir) Corruption() (*Marker, error) { return d.marker(corruptionFile) }

// CorruptionPath returns the path of the marker file that MarkCorrupt writes.
func (d *Dir) CorruptionPath() string { return filepath.Join(d.path, corruptionFile) }

// Quarantine moves both stores aside if the directory is marked as corrupt, so that the node can
// create new stores. It returns the paths to which it moved the stores. The caller must then save
// the node's new identity and call ClearCorruption. After a crash, repeat all three steps.
//
// Quarantined stores are never deleted automatically, because they may hold the only copy of some
// data.
func (d *Dir) Quarantine(now time.Time) (quarantined []string, err error) {
	text, ok, err := d.readFile(corruptionFile)
	if err != nil || !ok {
		return nil, err
	}
	at, _, _ := strings.Cut(text, "\n")
	if _, err := time.Parse(quarantineTimeLayout, at); err != nil {
		// The marker file has no timestamp, so an operator created it by hand. Add a timestamp, so
		// that a retry after a crash chooses the same names for the quarantined stores.
		at = now.UTC().Format(quarantineTimeLayout)
		if err := d.writeFile(corruptionFile, at+"\n"+text); err != nil {
			return nil, err
		}
	}
	stores := []string{d.Log(), d.State()}
	if d.HasOldLog() {
		stores = append([]string{d.OldLog()}, stores...)
	}
	for _, store := range stores {
		to := store + quarantineInfix + at
		switch err := os.Rename(store, to); {
		case err == nil:
			quarantined = append(quarantined, to)
		case !errors.Is(err, os.ErrNotExist):
			return nil, ioFault(err, "cannot quarantine the store %s", store)
		}
	}
	return quarantined, syncDir(d.path)
}

// ClearCorruption completes a quarantine by durably removing the markers.
func (d *Dir) ClearCorruption() error { return errors.Join(d.ClearRepair(), d.remove(corruptionFile)) }

func (d *Dir) remove(name string) error {
	if err := os.Remove(filepath.Join(d.path, name)); err != nil && !errors.Is(err, os.ErrNotExist) {
		return ioFault(err, "cannot remove %s from data directory %s", name, d.path)
	}
	return syncDir(d.path)
}

// MarkRejected durably records that the cluster has rejected this data directory. This happens, for
// example, if the same node has since run with another data directory. reason explains the
// rejection.
func (d *Dir) MarkRejected(reason string) error { return d.writeFile(rejectedFile, reason+"\n") }

// Rejection returns the reason that MarkRejected recorded. ok is false if there is none.
func (d *Dir) Rejection() (reason string, ok bool, err error) {
	text, ok, err := d.readFile(rejectedFile)
	return strings.TrimSpace(text), ok, err
}

func (d *Dir) readFile(name string) (text string, ok bool, err error) {
	b, err := os.ReadFile(filepath.Join(d.path, name))
	if errors.Is(err, os.ErrNotExist) {
		return "", false, nil
	}
	if err != nil {
		return "", false, ioFault(err, "cannot read %s of data directory %s", name, d.path)
	}
	return string(b), true, nil
}

// writeFile atomically and durably replaces a file in the data directory.
func (d *Dir) writeFile(name, text string) error {
	return Replace(filepath.Join(d.path, name), text, 0o640)
}

// Replace creates or replaces the file at path, atomically and durably.
func Replace(path, text string, mode os.FileMode) error {
	f, err := os.OpenFile(path+".tmp", os.O_WRONLY|os.O_CREATE|os.O_TRUNC, mode)
	if err == nil {
		_, err = f.WriteString(text)
		if err == nil {
			err = f.Sync()
		}
		err = errors.Join(err, f.Close())
	}
	if err == nil {
		err = os.Rename(path+".tmp", path)
	}
	if err != nil {
		return ioFault(err, "cannot write %s", path)
	}
	return syncDir(filepath.Dir(path))
}
