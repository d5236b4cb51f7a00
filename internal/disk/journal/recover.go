package journal

import (
	"encoding/binary"
	"errors"
	"os"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
)

// headName is the name of the HEAD file, which records where the journal ends. The file holds the
// number, the durable length and the file size of the newest segment.
//
// Recovery needs the HEAD file to detect that the newest segment was lost or cut short. No segment
// refers to its successor, so the remaining files would otherwise look like an intact journal.
//
// The HEAD file consists of one journal frame. That frame uses headNumber as its segment number,
// and its body is the newest segment's file size. The recorded values are lower bounds, written
// only after the data is durable. It is therefore safe to open the journal if the HEAD file is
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
	fileSize int64 // size of the segment file, including space preallocated for later commits
}

// saveHead durably records the end of the journal in the HEAD file. The caller must have synced the
// journal.
func (j *Journal) saveHead() error {
	if err := j.writeHead(); err != nil {
		return err
	}
	return j.headFile.SyncData()
}

// writeHead records the end of the journal in the HEAD file. Unlike saveHead, it does not sync that
// file, so a commit needs only one fsync.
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
	// Obsolete segments may be removed only after startSegment has run. A journal frame records
	// which segments are obsolete, and that frame is not guaranteed to be on disk until
	// startSegment has synced it.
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
			// checkTail searches the rest of the file for valid frames. To verify their checksums,
			// it needs the salt from the segment's first frame. If the first frame is missing, the
			// search works only for journals of format 1, which use no salt. Those journals are
			// recognized by having no HEAD file.
			err = checkTail(file, n, c)
		}
		if err != nil {
			return 0, 0, pebbleengine.CorruptFile(j.path(n), err)
		}
		if c.size > 0 {
			return c.first, n, nil
		}
		// A power loss can interrupt the creation of a segment. The newest segment may therefore
		// lack its first frame, provided that the previous segment exists. In any other case, a
		// missing first frame is corruption.
		if i < len(numbers)-1 || n > 1 && !slices.Contains(numbers, n-1) {
			return 0, 0, pebbleengine.CorruptFile(j.path(n),
				fault.New(fault.Corrupt, "the file's first frame is invalid"))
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
		return pebbleengine.CorruptFile(path, err)
	case c.size == 0:
		return pebbleengine.CorruptFile(path, fault.New(fault.Corrupt, "the file's first frame is invalid"))
	case previous != nil && previous.size != c.previousSize:
		err = fault.New(fault.Corrupt, "the file's valid commits end at offset %d, but it was synced up to offset %d",
			previous.size, c.previousSize)
		return pebbleengine.CorruptFile(j.path(previous.number), err)
	}
	p.size = c.size
	return nil
}
