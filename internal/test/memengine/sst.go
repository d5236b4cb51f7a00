package memengine

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// An SSTable of this engine is a list of records, in the order in which they were added, followed
// by a CRC32C of all of them. A record consists of one of these tags, a key, and a value or an
// upper bound. The last two are length-prefixed.

const (
	tagSet         = 1
	tagDeleteRange = 2
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

type sstWriter struct {
	order engine.SSTOrder
	buf   []byte
}

// NewSST implements engine.Engine.
func (m *Engine) NewSST() engine.SSTWriter { return &sstWriter{} }

func (w *sstWriter) add(tag byte, a, b []byte) {
	w.buf = append(w.buf, tag)
	w.buf = binary.AppendUvarint(w.buf, uint64(len(a)))
	w.buf = append(w.buf, a...)
	w.buf = binary.AppendUvarint(w.buf, uint64(len(b)))
	w.buf = append(w.buf, b...)
}

func (w *sstWriter) Set(key, value []byte) error {
	if err := w.order.Set(key); err != nil {
		return err
	}
	w.add(tagSet, key, value)
	return nil
}

func (w *sstWriter) DeleteRange(lower, upper []byte) error {
	if err := w.order.DeleteRange(lower, upper); err != nil {
		return err
	}
	w.add(tagDeleteRange, lower, upper)
	return nil
}

func (w *sstWriter) Size() int { return len(w.buf) }

func (w *sstWriter) Finish() ([]byte, error) {
	return binary.BigEndian.AppendUint32(w.buf, crc32.Checksum(w.buf, castagnoli)), nil
}

// stagedFile is a parsed SSTable: its writes, and the span [lower, upper) that they touch. Range
// deletions come first in ops, because they must not delete the file's own keys.
type stagedFile struct {
	ops          []op
	lower, upper []byte
}

func parseSST(name string, b []byte) (*stagedFile, error) {
	bad := func(what string) error {
		return fault.New(fault.Corrupt, "SSTable %q is corrupt: %s", name, what)
	}
	if len(b) < 4 {
		return nil, bad("it is truncated")
	}
	body, sum := b[:len(b)-4], binary.BigEndian.Uint32(b[len(b)-4:])
	if crc32.Checksum(body, castagnoli) != sum {
		return nil, bad("checksum mismatch")
	}
	field := func() ([]byte, bool) {
		n, l := binary.Uvarint(body)
		if l <= 0 || n > uint64(len(body)-l) {
			return nil, false
		}
		f := body[l : l+int(n) : l+int(n)]
		body = body[l+int(n):]
		return f, true
	}
	body = bytes.Clone(body)
	f := &stagedFile{}
	var sets []op
	for len(body) > 0 {
		tag := body[0]
		body = body[1:]
		key, ok1 := field()
		second, ok2 := field()
		if !ok1 || !ok2 || (tag != tagSet && tag != tagDeleteRange) {
			return nil, bad("a record is malformed")
		}
		upper := second
		if tag == tagSet {
			sets = append(sets, op{key: key, value: second})
			upper = append(bytes.Clone(key), 0)
		} else {
			f.ops = append(f.ops, op{key: key, upper: second})
		}
		if f.lower == nil || bytes.Compare(key, f.lower) < 0 {
			f.lower = key
		}
		if bytes.Compare(upper, f.upper) > 0 {
			f.upper = upper
		}
	}
	f.ops = append(f.ops, sets...)
	return f, nil
}

// Stage implements engine.Engine.
func (m *Engine) Stage(name string, sst []byte) error {
	f, err := parseSST(name, sst)
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.writable(); err != nil {
		return err
	}
	if err := m.fail(OpStage); err != nil {
		return err
	}
	m.staged[name] = f
	return nil
}

// StageSST implements engine.Engine.
func (m *Engine) StageSST(name string, write func(engine.SSTWriter) error) error {
	w := m.NewSST()
	err := write(w)
	if err != nil {
		return err
	}
	sst, err := w.Finish()
	if err != nil {
		return err
	}
	return m.Stage(name, sst)
}

// Unstage implements engine.Engine.
func (m *Engine) Unstage(names ...string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, n := range names {
		delete(m.staged, n)
	}
}

// Ingest implements engine.Engine, and imitates Pebble's durability. If the files overlap any
// unflushed write, it first flushes everything. Otherwise only the files become durable, ahead of
// older commits to other keys.
func (m *Engine) Ingest(_, _ []byte, names ...string) error { return m.ingest(nil, names) }

// ingest applies `first`, unless it is nil, and then the staged files.
func (m *Engine) ingest(first *stagedFile, names []string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.writable(); err != nil {
		return err
	}
	files := make([]*stagedFile, 0, len(names))
	for _, n := range names {
		f, ok := m.staged[n]
		if !ok {
			return fault.New(fault.NotFound, "staged file %q does not exist", n)
		}
		if len(f.ops) > 0 {
			files = append(files, f)
		}
	}
	slices.SortFunc(files, func(a, b *stagedFile) int { return bytes.Compare(a.lower, b.lower) })
	for i := 1; i < len(files); i++ {
		if bytes.Compare(files[i].lower, files[i-1].upper) < 0 {
			return fault.New(fault.Internal, "ingested files overlap at %x", files[i].lower)
		}
	}
	if err := m.fail(OpIngest); err != nil {
		return err
	}
	if first != nil {
		files = slices.Insert(files, 0, first)
	}
	if m.touchesPending(files) {
		m.persist()
	}
	for _, f := range files {
		for _, o := range f.ops {
			applyOp(m.current, o)
			applyOp(m.durable, o)
		}
	}
	m.version++
	for _, n := range names {
		delete(m.staged, n)
	}
	return nil
}

func (m *Engine) touchesPending(files []*stagedFile) bool {
	for _, ops := range m.pending {
		for _, o := range ops {
			for _, f := range files {
				above := bytes.Compare(o.key, f.upper) >= 0
				below := o.upper == nil && bytes.Compare(o.key, f.lower) < 0 ||
					o.upper != nil && bytes.Compare(o.upper, f.lower) <= 0
				if !above && !below {
					return true
				}
			}
		}
	}
	return false
}
