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

// SaveIdentity stores the identity of the node durably, outside of the stores. So the node
// still knows it if both stores are lost.
func (d *Dir) SaveIdentity(record []byte) error {
	return d.writeFile(identityFile, fmt.Sprintf(identityTemplate, crc32.Checksum(record, castagnoli), record))
}

// Identity returns the saved identity. ok is false if there is none. It fails with Corrupt if
// the file is damaged.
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
		return nil, false, fault.New(fault.Corrupt, "data directory %s: its IDENTITY file is damaged", d.path).
			WithRemedy("restore %s from a copy", filepath.Join(d.path, identityFile))
	}
	return record, true, nil
}

// MarkCorrupt records durably that a store cannot be used any more, and why. The next start
// sets both stores aside. If there is a record already, it stays.
func (d *Dir) MarkCorrupt(reason string, now time.Time) error {
	if _, ok, err := d.Corruption(); ok || err != nil {
		return err
	}
	return d.writeFile(corruptionFile, now.UTC().Format(quarantineTimeLayout)+"\n"+reason+"\n")
}

// Corruption returns the record of MarkCorrupt, until Renewed removes it.
func (d *Dir) Corruption() (reason string, ok bool, err error) {
	text, ok, err := d.readFile(corruptionFile)
	head, rest, _ := strings.Cut(strings.TrimSpace(text), "\n")
	if _, err := time.Parse(quarantineTimeLayout, head); err != nil {
		rest = strings.TrimSpace(text) // an operator wrote the file
	}
	return rest, ok, err
}

// Quarantine renames both damaged stores, so that new ones can be created. Call Renewed when the
// node has the identity for these. If that is interrupted, begin again. Nothing removes what was
// set aside: it may hold the only copy of something.
func (d *Dir) Quarantine(now time.Time) (quarantined []string, err error) {
	text, ok, err := d.readFile(corruptionFile)
	if err != nil || !ok {
		return nil, err
	}
	at, _, _ := strings.Cut(text, "\n")
	if _, err := time.Parse(quarantineTimeLayout, at); err != nil {
		// An operator wrote the file. After an interruption, Quarantine must be called with the
		// same time.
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
			return nil, ioFault(err, "cannot set %s aside", store)
		}
	}
	return quarantined, syncDir(d.path)
}

// Renewed removes the record of MarkCorrupt durably.
func (d *Dir) Renewed() error {
	if err := os.Remove(filepath.Join(d.path, corruptionFile)); err != nil && !errors.Is(err, os.ErrNotExist) {
		return ioFault(err, "cannot note in %s that its stores were set aside", d.path)
	}
	return syncDir(d.path)
}

// MarkRefused records durably that the cluster continues with another data directory of this
// node, and how the node found out.
func (d *Dir) MarkRefused(reason string) error { return d.writeFile(rejectedFile, reason+"\n") }

// Refused returns the record of MarkRefused.
func (d *Dir) Refused() (reason string, ok bool, err error) {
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

// writeFile replaces a file of the directory.
func (d *Dir) writeFile(name, text string) error {
	return Replace(filepath.Join(d.path, name), text, 0o640)
}

// Replace replaces a file, or creates it, atomically and durably.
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
