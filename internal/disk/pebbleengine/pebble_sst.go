package pebbleengine

import (
	"cmp"
	"context"
	"errors"
	"os"
	"strings"

	"github.com/cockroachdb/pebble/v2/objstorage"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// memObject is an SSTable that is being written to memory.
type memObject struct{ b []byte }

func (o *memObject) Write(p []byte) error {
	o.b = append(o.b, p...)
	return nil
}
func (o *memObject) Finish() error { return nil }
func (o *memObject) Abort()        {}

// fileObject is an SSTable that is being written to disk.
type fileObject struct{ f *bufferedFile }

func (o *fileObject) Write(p []byte) error {
	_, err := o.f.Write(p)
	return err
}
func (o *fileObject) Finish() error { return o.f.Sync() }
func (o *fileObject) Abort()        {}

type pebbleSSTWriter struct {
	order engine.SSTOrder
	obj   *memObject // nil if the file is written to disk
	w     *sstable.Writer
}

// NewSST implements Engine.
func (p *Pebble) NewSST() engine.SSTWriter {
	obj := &memObject{}
	return &pebbleSSTWriter{obj: obj, w: p.newTable(obj)}
}

func (p *Pebble) newTable(to objstorage.Writable) *sstable.Writer {
	return sstable.NewWriter(to, p.po.MakeWriterOptions(0, pebbleFormat.MaxTableFormat()))
}

func (w *pebbleSSTWriter) Set(key, value []byte) error {
	if err := w.order.Set(key); err != nil {
		return err
	}
	return MapError(w.w.Set(key, value))
}

func (w *pebbleSSTWriter) DeleteRange(lower, upper []byte) error {
	if err := w.order.DeleteRange(lower, upper); err != nil {
		return err
	}
	return MapError(w.w.DeleteRange(lower, upper))
}

func (w *pebbleSSTWriter) Size() int { return int(w.w.Raw().EstimatedSize()) }

func (w *pebbleSSTWriter) Finish() ([]byte, error) {
	if err := w.w.Close(); err != nil {
		return nil, MapError(err)
	}
	return w.obj.b, nil
}

// clearStaging creates an empty directory for staged files.
func (p *Pebble) clearStaging() error {
	if err := p.fs.RemoveAll(p.staging); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return p.fs.MkdirAll(p.staging, 0o755)
}

// Stage implements Engine.
func (p *Pebble) Stage(name string, sst []byte) error {
	return p.stage(name, func(o *fileObject) error { return cmp.Or(o.Write(sst), o.Finish()) })
}

// StageSST implements Engine.
func (p *Pebble) StageSST(name string, write func(engine.SSTWriter) error) error {
	return p.stage(name, func(o *fileObject) error {
		w := &pebbleSSTWriter{w: p.newTable(o)}
		err := write(w)
		return cmp.Or(err, w.w.Close()) // closing the writer also flushes and syncs the file
	})
}

func (p *Pebble) stage(name string, write func(*fileObject) error) error {
	if err := p.acquire(); err != nil {
		return err
	}
	defer p.release()
	if strings.ContainsAny(name, `/\`) || name == "" || name[0] == '.' {
		return fault.New(fault.Internal, "%q is not a valid name for a staged file", name)
	}
	path := p.fs.PathJoin(p.staging, name)
	f, err := p.fs.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return MapError(err)
	}
	buffered := newBufferedFile(f)
	if err = errors.Join(write(&fileObject{buffered}), buffered.Close()); err != nil {
		p.fs.Remove(path)
		return MapError(err)
	}
	return nil
}

// Unstage implements Engine.
func (p *Pebble) Unstage(names ...string) {
	if p.acquire() != nil {
		return
	}
	defer p.release()
	for _, n := range names {
		p.fs.Remove(p.fs.PathJoin(p.staging, n)) // if this fails, the next startup removes the file
	}
}

// Ingest implements Engine. The ingested data is durable when the method returns. Pebble first
// flushes the memtables that overlap the files, and then syncs the files' hard links and its
// manifest.
func (p *Pebble) Ingest(_, _ []byte, names ...string) error {
	return p.ingest(names, func(paths []string) error { return p.db.Ingest(context.Background(), paths) })
}

// ingest passes the paths of staged files to the callback `add`, which hands them to Pebble.
func (p *Pebble) ingest(names []string, add func(paths []string) error) error {
	if err := p.acquire(); err != nil {
		return err
	}
	defer p.release()
	if err := p.err(); err != nil {
		return err
	}
	paths := make([]string, len(names))
	for i, n := range names {
		paths[i] = p.fs.PathJoin(p.staging, n)
		if _, err := p.fs.Stat(paths[i]); err != nil {
			return fault.Wrap(fault.NotFound, err, "staged file %q does not exist", n)
		}
	}
	if err := p.ingestIDs(paths, func() error { return add(paths) }); err != nil {
		return MapError(err)
	}
	p.version.Add(1)
	if p.memFilter != nil {
		// Open batches may have cached iterators that read only SSTables. Those iterators cannot
		// see the ingested files, so invalidate them.
		p.memFilter.epoch.Add(1)
	}
	for _, path := range paths {
		p.fs.Remove(path) // Pebble has already removed the file, unless the file was empty
	}
	return p.err()
}
