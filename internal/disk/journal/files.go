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

// A part is a file of frames, one for each commit. A frame is a header followed by the commit's
// writes. The header has six numbers of 4 bytes:
//
//	CRC32C of what follows | length of the writes | number of the part | offset of the frame
//	| durable length of the part when the frame was written | number of the oldest needed part
//
// The first frame of a part holds the format, the length of the previous part, and a random salt.
// The salt is the initial value of the checksum of all later frames. Files are recycled, so the
// last frame is followed by zeros or by stale data, which includes values that clients chose.
// Without the salt, such a value could pass for a frame. Parts of format 1 have no salt.
//
// A power cut can only tear data that was not durable. A broken frame is therefore the end of the
// journal, unless a later frame or the head file shows that it had been durable: then it is
// corrupt. A part begins only after the previous one is durable.
const (
	headerBytes    = 24
	currentFormat  = 2
	unsaltedFormat = 1

	defaultSegmentBytes = 4 << 20
	// spareName is the file of a part that is gone, for the next one to use.
	spareName     = "spare"
	segmentSuffix = ".log"
)

type header struct{ length, number, offset, synced, first uint32 }

// encode fills in the header of a frame. The salt of a part's first frame is 0.
func (h header) encode(frame []byte, salt uint32) {
	for i, n := range []uint32{h.length, h.number, h.offset, h.synced, h.first} {
		binary.BigEndian.PutUint32(frame[4+4*i:], n)
	}
	binary.BigEndian.PutUint32(frame, crc32.Update(salt, castagnoli, frame[4:]))
}

// frameAt returns the frame at an offset of a part. ok is false if there is none, or a broken one.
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

// segmentStart is the content of a part's first frame.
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
		return s, fault.New(fault.Corrupt, "its first frame is not the start of a file")
	}
	format := r.Uvarint()
	if format != currentFormat && format != unsaltedFormat && !r.Failed() {
		return s, codec.UnknownFormat(byte(format), currentFormat, "the journal")
	}
	if s.previousSize = int64(r.Uvarint()); format != unsaltedFormat {
		s.salt = r.Uint32()
	}
	return s, r.End("the start of a file")
}

// segmentContent summarizes the frames of a part.
type segmentContent struct {
	segmentStart
	size  int64  // of all frames; 0 if the first one is missing or broken
	first uint32 // the oldest needed part, according to the last frame
}

// readFrames calls visit, unless it is nil, with the writes of each frame after the first one.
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

// checkTail fails if a frame after the readable ones shows that more of the part had been durable.
func checkTail(file []byte, number uint32, c segmentContent) error {
	for at := int(c.size) + 1; at < len(file)-headerBytes; at++ {
		if binary.BigEndian.Uint32(file[at+8:]) != number { // quick: nearly always
			continue
		}
		if h, _, ok := frameAt(file, number, c.salt, at); ok && int64(h.synced) > c.size {
			return fault.New(fault.Corrupt, "a commit at %d is broken", c.size)
		}
	}
	return nil
}

func (j *Journal) path(number uint32) string {
	return j.fs.PathJoin(j.dir, fmt.Sprintf("%09d%s", number, segmentSuffix))
}

// listSegments returns the numbers of the parts in the directory, in order.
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

// openForWrite renames the file old to path, which may be the same, and opens it with its content
// intact. If there is no such file, it creates path. The journal avoids OpenReadWrite, because the
// check for slow operations does not cover files that are opened that way.
func (j *Journal) openForWrite(old, path string) (vfs.File, error) {
	f, err := j.fs.ReuseForWrite(old, path, vfs.WriteCategoryUnspecified)
	if errors.Is(err, os.ErrNotExist) {
		return j.fs.Create(path, vfs.WriteCategoryUnspecified)
	}
	return f, err
}

// startSegment begins the next part. It first makes the previous part durable, including data that an
// earlier process left in the page cache.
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
	w, err := j.openForWrite(j.fs.PathJoin(j.dir, spareName), path)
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

// preallocate puts zeros ahead of the frames, as many as the part has already, so that small parts stay
// small. To sync a write into a new part of a file, the file system also commits the file's new
// size and blocks to its own journal, which takes as long again.
func (j *Journal) preallocate(from int64) {
	if j.zeros == nil {
		j.zeros = make([]byte, zeroBytes)
	}
	clear(j.zeros)
	// else syncs take longer, and nothing is lost
	if n, err := j.writer.WriteAt(j.zeros[:min(from, zeroBytes)], from); err == nil {
		j.fileSize = from + int64(n)
	}
}

const zeroBytes = 1 << 20

// append writes a frame behind the last one, and returns where it is.
func (j *Journal) append(frame []byte) (at int64, err error) {
	if j.active.size >= j.segmentBytes {
		if err := j.startSegment(); err != nil {
			return 0, err
		}
	}
	p := j.active
	header{uint32(len(frame) - headerBytes), p.number, uint32(p.size), uint32(j.synced), j.first}.encode(frame, j.salt)
	if next := p.size + int64(len(frame)); next > j.fileSize {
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

// maxWriteBytes is the size of one write to a file.
const maxWriteBytes = 256 << 10
