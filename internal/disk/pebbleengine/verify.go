package pebbleengine

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// metadataFile is the number under which Files lists the manifest and the options.
const metadataFile = 0

// Files implements engine.KV. An SSTable that an excision has divided appears once for each part.
func (p *Pebble) Files() ([]engine.File, error) {
	if err := p.acquire(); err != nil {
		return nil, err
	}
	defer p.release()
	levels, err := p.db.SSTables()
	files := []engine.File{{Number: metadataFile}}
	for _, t := range slices.Concat(levels...) {
		// Pebble can excise only whole prefixes, which hold all versions of a key.
		first, last := t.Smallest.UserKey, t.Largest.UserKey
		upper := bytes.Clone(last[:keys.Split(last)])
		if !t.Largest.IsExclusiveSentinel() || len(upper) < len(last) {
			upper = immediateSuccessor(nil, upper)
		}
		files = append(files, engine.File{
			Number: uint64(t.BackingSSTNum), Bytes: t.Size, Lower: bytes.Clone(first[:keys.Split(first)]), Upper: upper,
		})
	}
	slices.SortFunc(files, func(a, b engine.File) int { return cmp.Compare(a.Number, b.Number) })
	return files, MapError(err)
}

// Verify implements engine.KV.
func (p *Pebble) Verify(f engine.File) error {
	if err := p.acquire(); err != nil {
		return err
	}
	path := p.fs.PathJoin(p.dir, fmt.Sprintf("%06d.sst", f.Number))
	var err error
	if f.Number == metadataFile {
		err = p.checkFiles(p.dir)
	} else {
		err = p.verifyTable(path)
	}
	p.release()
	if errors.Is(err, os.ErrNotExist) {
		files, listErr := p.Files()
		if !slices.ContainsFunc(files, func(o engine.File) bool { return o.Number == f.Number }) {
			return listErr // a compaction has replaced the file
		}
	}
	return p.opts.Listener.Verified(path, err)
}

// Verified returns the error of an attempt to verify the file at path, and reports corruption to
// the listener. A bad sector or a missing file counts as corruption. Any other error of the
// operating system, such as a lack of file descriptors, says nothing about the file.
func (l Listener) Verified(path string, err error) error {
	var errno syscall.Errno
	if err == nil || errors.As(err, &errno) && errno != syscall.EIO && errno != syscall.ENOENT {
		return MapError(err)
	}
	if err = MapError(err); !strings.Contains(err.Error(), " is corrupt") || fault.KindOf(err) != fault.Corrupt {
		err = CorruptFile(path, err)
	}
	if l.Corruption != nil {
		l.Corruption(err)
	}
	return err
}

// verifyTable checks every block of an SSTable. Pebble's ValidateBlockChecksums would omit the
// blocks that hold the values of old versions, and would decompress the others.
func (p *Pebble) verifyTable(path string) (err error) {
	if cached, err := p.fs.Open(path); err == nil {
		Evict(cached)
		cached.Close()
	}
	r, file, err := p.openTable(path)
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, r.Close()) }()
	l, err := r.Layout()
	if err != nil {
		return err
	}
	blocks := slices.Concat(l.Index, l.ValueBlock,
		[]block.Handle{l.TopIndex, l.RangeDel, l.RangeKey, l.ValueIndex, l.Properties, l.MetaIndex})
	for _, h := range l.Data {
		blocks = append(blocks, h.Handle)
	}
	for _, h := range l.Filter {
		blocks = append(blocks, h.Handle)
	}
	var b []byte
	for _, h := range blocks {
		if h.Length == 0 {
			continue
		}
		b = slices.Grow(b[:0], int(h.Length)+block.TrailerLen)[:h.Length+block.TrailerLen]
		if _, err := file.ReadAt(b, int64(h.Offset)); err != nil {
			return err
		}
		if err := block.ValidateChecksum(block.ChecksumTypeCRC32c, b, h); err != nil {
			return err
		}
	}
	return nil
}

// openTable opens an SSTable without the block cache. Closing the reader closes the file.
func (p *Pebble) openTable(path string) (*sstable.Reader, vfs.File, error) {
	file, err := p.fs.Open(path)
	if err != nil {
		return nil, nil, err
	}
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return nil, nil, errors.Join(err, file.Close())
	}
	r, err := sstable.NewReader(context.Background(), readable, p.po.MakeReaderOptions())
	if err != nil {
		return nil, nil, errors.Join(err, readable.Close())
	}
	return r, file, nil
}

// Replace implements engine.Engine.
func (p *Pebble) Replace(lower, upper []byte, names ...string) error {
	span := pebble.KeyRange{Start: lower, End: upper}
	return p.ingest(names, func(paths []string) error {
		if len(paths) == 0 {
			return p.db.Excise(context.Background(), span)
		}
		_, err := p.db.IngestAndExcise(context.Background(), paths, nil, nil, span)
		return err
	})
}
