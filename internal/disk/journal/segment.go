package journal

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A segment is a file of frames, one for each commit. A frame is a header followed by the commit's
// writes. The header has six 4-byte fields:
//  1. The CRC32C of the rest of the frame.
//  2. The length of the writes.
//  3. The segment number.
//  4. The offset of the frame.
//  5. The durable length of the segment when the frame was written.
//  6. The number of the oldest segment that recovery needs.
//
// The first frame of a segment holds the format version, the length of the previous segment, and a
// random salt. The salt is the initial value of the checksum of all later frames. Files are
// recycled, so the last frame is followed by zeros or by stale data, which includes values that
// clients chose. Without the salt, such a value could be mistaken for a frame. Segments of format 1
// have no salt.
//
// A power loss can tear only data that was not yet durable. An invalid frame therefore marks the
// end of the journal, unless a later frame or the HEAD file shows that it had been durable, in
// which case it is corrupt. A new segment starts only after the previous one is durable.
const (
	headerBytes    = 24
	currentFormat  = 2
	unsaltedFormat = 1

	defaultSegmentBytes = 4 << 20
	// spareName is the name under which releases up to 0.3.0 keep an obsolete segment for reuse.
	spareName     = "spare"
	segmentSuffix = ".log"
)

type header struct{ length, number, offset, synced, first uint32 }

// encode writes the header, including the checksum, to the start of frame. For the first frame of a
// segment, salt must be 0.
func (h header) encode(frame []byte, salt uint32) {
	for i, n := range []uint32{h.length, h.number, h.offset, h.synced, h.first} {
		binary.BigEndian.PutUint32(frame[4+4*i:], n)
	}
	binary.BigEndian.PutUint32(frame, crc32.Update(salt, castagnoli, frame[4:]))
}

// frameAt parses the frame that starts at the given offset in a segment's file. It returns false if
// no valid frame starts there.
func frameAt(file []byte, number, salt uint32, at int) (h header, writes []byte, ok bool) {
	if len(file)-at < headerBytes {
		return h, nil, false
	}
	b := file[at:]
	for i, n := range []*uint32{&h.length, &h.number, &h.offset, &h.synced, &h.first} {
		*n = binary.BigEndian.Uint32(b[4+4*i:])
	}
	if h.number != number || h.offset != uint32(at) || int(h.length) > len(b)-headerBytes {
		return h, nil, false
	}
	end := headerBytes + int(h.length)
	return h, b[headerBytes:end], crc32.Update(salt, castagnoli, b[4:end]) == binary.BigEndian.Uint32(b)
}

// segmentStart is the content of a segment's first frame.
type segmentStart struct {
	previousSize int64
	salt         uint32
}

func (s segmentStart) frame() []byte {
	frame := append(make([]byte, headerBytes, 64), writeBegin)
	return codec.AppendNumbers(frame, currentFormat, uint64(s.previousSize), uint64(s.salt))
}

func readSegmentStart(writes []byte) (s segmentStart, err error) {
	r := codec.NewReader(writes)
	if r.Byte() != writeBegin {
		return s, fault.New(fault.Corrupt, "the file's first frame is not a segment header")
	}
	format := r.Uvarint()
	if format != currentFormat && format != unsaltedFormat && !r.Failed() {
		return s, codec.UnknownFormat(byte(format), currentFormat, "the journal")
	}
	if s.previousSize = int64(r.Uvarint()); format != unsaltedFormat {
		s.salt = r.Uint32()
	}
	return s, r.End("a segment header")
}

// segmentContent summarizes the valid frames of a segment.
type segmentContent struct {
	segmentStart
	size  int64  // total size of the frames; 0 if the first one is missing or invalid
	first uint32 // oldest segment that recovery needs, according to the last valid frame
}

// readFrames reads a segment up to its first invalid frame. It passes the writes of each frame to
// the callback `visit`, which may be nil. The segment's first frame only starts the segment, and is
// not passed.
func readFrames(file []byte, number uint32, visit func(at int64, writes []byte) error) (c segmentContent, err error) {
	for {
		h, writes, ok := frameAt(file, number, c.salt, int(c.size))
		switch {
		case !ok:
			return c, nil
		case c.size == 0:
			c.segmentStart, err = readSegmentStart(writes)
		case visit != nil:
			err = visit(c.size+headerBytes, writes)
		}
		if err != nil {
			return c, err
		}
		c.first = h.first
		c.size += int64(headerBytes + len(writes))
	}
}

// checkTail decides whether a segment's first invalid frame is corruption, or only a write that a
// crash interrupted. It searches the rest of the file for valid frames. If one of them shows that
// the invalid frame had been synced, checkTail returns a Corrupt error.
func checkTail(file []byte, number uint32, c segmentContent) error {
	for at := int(c.size) + 1; at < len(file)-headerBytes; at++ {
		if binary.BigEndian.Uint32(file[at+8:]) != number { // a cheap test that rules out almost every offset
			continue
		}
		if h, _, ok := frameAt(file, number, c.salt, at); ok && int64(h.synced) > c.size {
			return fault.New(fault.Corrupt, "the commit at offset %d is invalid, although it had been synced to disk",
				c.size)
		}
	}
	return nil
}

func (j *Journal) path(number uint32) string {
	return j.fs.PathJoin(j.dir, fmt.Sprintf("%09d%s", number, segmentSuffix))
}

// listSegments returns the numbers of the segment files in the directory, in ascending order.
func (j *Journal) listSegments() ([]uint32, error) {
	names, err := j.fs.List(j.dir)
	if err != nil {
		return nil, err
	}
	var list []uint32
	for _, name := range names {
		text, ok := strings.CutSuffix(name, segmentSuffix)
		if n, err := strconv.ParseUint(text, 10, 32); ok && err == nil && j.fs.PathBase(j.path(uint32(n))) == name {
			list = append(list, uint32(n))
		}
	}
	slices.Sort(list)
	return list, nil
}

func readAll(f vfs.File) ([]byte, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	b := make([]byte, info.Size())
	if len(b) == 0 {
		return nil, nil
	}
	n, err := f.ReadAt(b, 0)
	if n == len(b) {
		err = nil
	}
	return b, err
}

func (j *Journal) readFile(path string) ([]byte, error) {
	f, err := j.fs.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return readAll(f)
}

// openForWrite renames the file `old` to `path`, and opens it for writing without truncating it.
// The two names may be equal. If the file does not exist, openForWrite creates it at `path`. It
// avoids vfs.FS.OpenReadWrite, because Pebble would then not monitor the file for slow operations.
func (j *Journal) openForWrite(old, path string) (vfs.File, error) {
	f, err := j.fs.ReuseForWrite(old, path, vfs.WriteCategoryUnspecified)
	if errors.Is(err, os.ErrNotExist) {
		return j.fs.Create(path, vfs.WriteCategoryUnspecified)
	}
	return f, err
}

// startSegment starts a new segment. It first syncs the previous segment, which may include data
// that an earlier process wrote but never synced.
func (j *Journal) startSegment() error {
	p, start := &segment{number: 1}, segmentStart{}
	if j.active == nil {
		j.first = p.number
	} else {
		if err := j.sync(); err != nil {
			return err
		}
		p.number, start.previousSize = j.active.number+1, j.active.size
	}
	path := j.path(p.number)
	w, err := j.openForWrite(j.takeSpare(), path)
	if err != nil {
		return err
	}
	if j.writer, w = w, j.writer; w != nil {
		if err := w.Close(); err != nil {
			return err
		}
	}
	info, err := j.writer.Stat()
	if err != nil {
		return err
	}
	if p.file, err = j.fs.Open(path); err != nil {
		return err
	}
	j.mu.Lock()
	j.segments = append(j.segments, p)
	j.mu.Unlock()
	j.active, j.fileSize, j.synced, j.salt, j.recordedSize = p, info.Size(), 0, 0, 0
	start.salt = randomSalt()
	if _, err := j.append(start.frame()); err != nil {
		return err
	}
	j.salt = start.salt
	if err := errors.Join(j.sync(), j.syncDir(j.dir)); err != nil {
		return err
	}
	return j.saveHead()
}

func randomSalt() uint32 {
	var b [4]byte
	rand.Read(b[:])
	return binary.BigEndian.Uint32(b[:])
}

func (j *Journal) syncDir(path string) error {
	d, err := j.fs.OpenDir(path)
	if err != nil {
		return err
	}
	defer d.Close()
	return d.Sync()
}

// preallocate extends the active segment's file by writing zeros at the offset `from`. Later fsyncs
// are then twice as fast, because they need not record a new file size or new blocks. The file
// grows to at most twice its size in one call, so that small segments stay small.
func (j *Journal) preallocate(from int64) {
	if j.zeros == nil {
		j.zeros = make([]byte, zeroBytes)
	}
	zeros := j.zeros[:min(from, zeroBytes, j.segmentBytes-from)]
	clear(zeros)
	// An error is ignored: without preallocation, syncs are slower but no data is lost.
	if n, err := j.writer.WriteAt(zeros, from); err == nil {
		j.fileSize = from + int64(n)
	}
}

const (
	zeroBytes = 1 << 20
	// largeFrameBytes is the size from which growing the file costs less than writing it twice.
	largeFrameBytes = 64 << 10
)

// append writes a frame at the end of the journal, and returns its offset in the active segment.
func (j *Journal) append(frame []byte) (at int64, err error) {
	if j.active.size >= j.segmentBytes {
		if err := j.startSegment(); err != nil {
			return 0, err
		}
	}
	p := j.active
	header{uint32(len(frame) - headerBytes), p.number, uint32(p.size), uint32(j.synced), j.first}.encode(frame, j.salt)
	switch next := p.size + int64(len(frame)); {
	case next <= j.fileSize:
	case len(frame) >= largeFrameBytes, next >= j.segmentBytes:
		j.fileSize = next
	default:
		j.preallocate(next)
	}
	for rest := frame; len(rest) > 0; {
		n := min(len(rest), maxWriteBytes)
		j.out = append(j.out[:0], rest[:n]...)
		if _, err := j.writer.Write(j.out); err != nil {
			return 0, err
		}
		rest = rest[n:]
	}
	at = p.size
	p.size += int64(len(frame))
	return at, nil
}

// sync makes all frames durable.
func (j *Journal) sync() error {
	if j.synced == j.active.size {
		return nil
	}
	if err := j.writer.SyncData(); err != nil {
		return err
	}
	j.synced = j.active.size
	if j.recordedSize > 0 && j.fileSize > j.recordedSize {
		return j.writeHead()
	}
	return nil
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// maxWriteBytes limits the size of a single write to a file.
const maxWriteBytes = 256 << 10
