package journal

import (
	"encoding/binary"
	"errors"
	"os"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// headName is the name of the HEAD file, which records where the journal ends. It holds the newest
// segment's number, durable length and file size. Recovery needs this file to detect that the
// newest segment was lost or cut short. Without it, the remaining files would look like an intact
// journal, because no segment refers to its successor.
//
// The HEAD file contains one frame, with the segment number headNumber. The frame's body is the
// newest segment's file size. The recorded values are lower bounds, and are written only after the
// data that they describe is durable. The journal can therefore open safely if the HEAD file is
// missing or torn.
const (
	headName   = "HEAD"
	headNumber = 0
)

// durableEnd is a position up to which the journal is known to have been synced. The zero value
// means that no such position is known.
type durableEnd struct {
	segment  uint32
	size     int64 // durable length of the segment's frames, in bytes
	fileSize int64 // includes the space that was preallocated for later commits
}

// saveHead durably records the end of the journal in the HEAD file. The caller must have synced the
// journal.
func (j *Journal) saveHead() error {
	if err := j.writeHead(); err != nil {
		return err
	}
	return j.headFile.SyncData()
}

// writeHead records the end of the journal in the HEAD file. Unlike saveHead, it does not sync the
// HEAD file, which saves each commit a second fsync.
func (j *Journal) writeHead() error {
	record := binary.BigEndian.AppendUint32(make([]byte, headerBytes), uint32(j.fileSize))
	header{length: 4, number: headNumber, synced: uint32(j.synced), first: j.active.number}.encode(record, 0)
	_, err := j.headFile.WriteAt(record, 0)
	j.recordedSize = j.fileSize
	return err
}

func (j *Journal) loadHead() (durableEnd, error) {
	record, err := j.readFile(j.fs.PathJoin(j.dir, headName))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return durableEnd{}, err
	}
	if h, size, ok := frameAt(record, headNumber, 0, 0); ok && len(size) == 4 {
		return durableEnd{segment: h.first, size: int64(h.synced), fileSize: int64(binary.BigEndian.Uint32(size))}, nil
	}
	return durableEnd{}, nil
}

// open reads the existing segments, starts a new one, and removes obsolete files. It does not
// modify a corrupt journal.
func (j *Journal) open() error {
	numbers, err := j.listSegments()
	if err != nil {
		return err
	}
	if err := j.load(numbers); err != nil {
		return err
	}
	if j.active != nil {
		path := j.path(j.active.number)
		if j.writer, err = j.openForWrite(path, path); err != nil {
			return err
		}
	}
	path := j.fs.PathJoin(j.dir, headName)
	if j.headFile, err = j.openForWrite(path, path); err != nil {
		return err
	}
	if err := j.startSegment(); err != nil {
		return err
	}
	// Remove obsolete segments only after startSegment. The frame that declared them obsolete may
	// have been only in the page cache, and startSegment has made that frame durable.
	for _, n := range numbers {
		if n < j.first {
			if err := j.fs.Remove(j.path(n)); err != nil {
				return err
			}
		}
	}
	return nil
}

// load builds the index from the segments that are not obsolete.
func (j *Journal) load(numbers []uint32) error {
	durable, err := j.loadHead()
	if err != nil {
		return err
	}
	if durable.segment != 0 && (len(numbers) == 0 || slices.Max(numbers) < durable.segment) {
		return fault.New(fault.Corrupt, "file %s is missing", j.path(durable.segment))
	}
	first, last, err := j.extent(numbers, durable)
	if err != nil || last == 0 {
		return err
	}
	for n := first; n <= last; n++ {
		if _, found := slices.BinarySearch(numbers, n); !found {
			return fault.New(fault.Corrupt, "file %s is missing", j.path(n))
		}
		if err := j.loadSegment(n); err != nil {
			return err
		}
	}
	j.first = first
	return nil
}

// extent returns the numbers of the first and last segments that recovery must read. The last
// segment is the newest one whose first frame is valid. Both results are 0 if the journal is empty.
func (j *Journal) extent(numbers []uint32, durable durableEnd) (first, last uint32, err error) {
	for i, n := range slices.Backward(numbers) {
		file, err := j.readFile(j.path(n))
		if err != nil {
			return 0, 0, err
		}
		c, err := readFrames(file, n, nil)
		switch {
		case err != nil:
		case n == durable.segment && c.size < durable.size:
			err = fault.New(fault.Corrupt,
				"the file's valid commits end at offset %d, but it was synced up to offset %d",
				c.size, durable.size)
		case n == durable.segment && int64(len(file)) < durable.fileSize:
			err = fault.New(fault.Corrupt, "the file was truncated from %d bytes to %d", durable.fileSize, len(file))
		case c.size > 0 || durable.segment == 0:
			// A search for later frames needs the checksum salt, which is stored in the segment's
			// first frame. If that frame is missing, the search works only in a journal of format
			// 1, which uses no salts. Format 1 has no HEAD file either, so search only if there is
			// no HEAD file.
			err = checkTail(file, n, c)
		}
		if err != nil {
			return 0, 0, engine.CorruptFile(j.path(n), err)
		}
		if c.size > 0 {
			return c.first, n, nil
		}
		// A power loss can interrupt the creation of a segment. The newest segment may therefore
		// lack its first frame, provided that the previous segment exists. In any other case, a
		// missing first frame is corruption.
		if i < len(numbers)-1 || n > 1 && !slices.Contains(numbers, n-1) {
			return 0, 0, engine.CorruptFile(j.path(n), fault.New(fault.Corrupt, "the file's first frame is invalid"))
		}
	}
	return 0, 0, nil
}

// loadSegment adds the next segment to the index. Segments must be loaded in order.
func (j *Journal) loadSegment(number uint32) error {
	path := j.path(number)
	f, err := j.fs.Open(path)
	if err != nil {
		return err
	}
	p, previous := &segment{number: number, file: f}, j.active
	j.segments, j.active = append(j.segments, p), p
	file, err := readAll(f)
	if err != nil {
		return err
	}
	c, err := readFrames(file, number, func(at int64, writes []byte) error { return j.apply(p, at, writes) })
	switch {
	case err != nil:
		return engine.CorruptFile(path, err)
	case c.size == 0:
		return engine.CorruptFile(path, fault.New(fault.Corrupt, "the file's first frame is invalid"))
	case previous != nil && previous.size != c.previousSize:
		err = fault.New(fault.Corrupt, "the file's valid commits end at offset %d, but it was synced up to offset %d",
			previous.size, c.previousSize)
		return engine.CorruptFile(j.path(previous.number), err)
	}
	p.size = c.size
	return nil
}
