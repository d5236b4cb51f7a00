package journal

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
)

// Files implements engine.KV. It lists the segments.
func (j *Journal) Files() (files []engine.File, err error) {
	j.writeMu.Lock()
	defer j.writeMu.Unlock()
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.closed {
		return nil, errClosed
	}
	for _, p := range j.segments {
		files = append(files, engine.File{Number: uint64(p.number), Bytes: uint64(p.size)})
	}
	return files, nil
}

// Verify implements engine.KV. It checks the commits that the segment had when Files listed it.
func (j *Journal) Verify(f engine.File) error {
	j.mu.Lock()
	i := slices.IndexFunc(j.segments, func(p *segment) bool { return uint64(p.number) == f.Number })
	if j.closed || i < 0 {
		j.mu.Unlock()
		return nil
	}
	p := j.segments[i]
	p.readers++
	j.mu.Unlock()
	defer j.release(p)
	pebbleengine.Evict(p.file)
	file := make([]byte, f.Bytes)
	_, err := p.file.ReadAt(file, 0)
	if err == nil {
		var c segmentContent
		if c, err = readFrames(file, p.number, nil); err == nil && c.size < int64(len(file)) {
			err = fault.New(fault.Corrupt, "the commit at offset %d fails its checksum", c.size)
		}
	}
	return j.opts.Listener.Verified(j.path(p.number), err)
}
