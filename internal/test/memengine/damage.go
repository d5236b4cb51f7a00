package memengine

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// damage is a corrupt file. Only the keys in [lower, upper) are unreadable.
type damage struct {
	file         engine.File
	lower, upper []byte
}

// Damage makes the keys in [lower, upper) unreadable for Get and NewIter, as if they were a corrupt
// block of a file with the keys in [fileLower, fileUpper). The damage survives crashes.
func (m *Engine) Damage(fileLower, lower, upper, fileUpper []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.damaged = append(slices.Clone(m.damaged), damage{
		engine.File{Number: uint64(len(m.damaged)), Lower: fileLower, Upper: fileUpper}, lower, upper,
	})
}

var errDamaged = fault.New(fault.Corrupt, "a simulated file is corrupt")

// readable returns an error unless the keys in [lower, upper) can be read. The caller must hold mu.
func (m *Engine) readable(lower, upper []byte) error {
	if m.closed {
		return errClosed
	}
	for _, d := range m.damaged {
		if bytes.Compare(lower, d.upper) < 0 && (upper == nil || bytes.Compare(d.lower, upper) < 0) {
			return errDamaged
		}
	}
	return nil
}

// Files implements engine.KV. The engine has no files other than the corrupt ones.
func (m *Engine) Files() (files []engine.File, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, d := range m.damaged {
		files = append(files, d.file)
	}
	return files, nil
}

// Verify implements engine.KV.
func (m *Engine) Verify(engine.File) error { return errDamaged }

// Replace implements engine.Engine.
func (m *Engine) Replace(lower, upper []byte, names ...string) error {
	deletion := &stagedFile{ops: []op{{key: lower, upper: upper}}, lower: lower, upper: upper}
	if err := m.ingest(deletion, names); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.damaged = slices.DeleteFunc(slices.Clone(m.damaged), func(d damage) bool {
		return bytes.Compare(lower, d.file.Lower) <= 0 && bytes.Compare(d.file.Upper, upper) <= 0
	})
	return nil
}
