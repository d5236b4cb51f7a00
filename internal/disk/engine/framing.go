package engine

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// After a crash, the end of a manifest or of the newest write-ahead log may be cut off. When
// Pebble finds a chunk there that fails its checksum, it assumes that this is the place, and
// ignores the rest. So a flipped bit could silently undo synced writes. checkFiles runs before
// Pebble opens the store and tells the two cases apart: a bad chunk is damage if later data
// shows that it was synced.
//
// Both files consist of blocks of 32 KiB, which contain chunks. A chunk has a masked CRC32C of
// everything after it, the length of its payload and a type. In logs it also has the number of
// the log and, in newer formats, the offset up to which the log was synced when the chunk was
// written.

const (
	frameBlock     = 32 << 10
	headerLegacy   = 7
	headerNumbered = headerLegacy + 4
	headerSynced   = headerNumbered + 8
	lastLegacyType = 4
	lastNumberType = 8
	lastSyncedType = 12
	sectorBytes    = 512 // a disk writes at least this many bytes at once
)

// checkFiles returns an error of kind Corrupt if the newest options, the manifest or the newest
// log is damaged.
func (p *Pebble) checkFiles(dir string) error {
	fs := p.fs
	desc, err := pebble.Peek(dir, fs)
	if err != nil || !desc.Exists {
		return nil // Pebble has a better error
	}
	if desc.OptionsFilename != "" {
		if err := p.checkOptions(dir, fs.PathJoin(dir, fs.PathBase(desc.OptionsFilename))); err != nil {
			return err
		}
	}
	if err := checkFile(fs, dir, fs.PathBase(desc.ManifestFilename), 0); err != nil {
		return err
	}
	names, err := fs.List(dir)
	if err != nil {
		return err
	}
	var newest uint64
	for _, name := range names {
		var n uint64
		if _, err := fmt.Sscanf(name, "%d.log", &n); err == nil && strings.HasSuffix(name, ".log") {
			newest = max(newest, n)
		}
	}
	if newest == 0 {
		return nil
	}
	return checkFile(fs, dir, fmt.Sprintf("%06d.log", newest), uint32(newest))
}

// checkOptions checks the newest file of options. We never change the options that Pebble
// compares, so if they differ, the file is damaged. Pebble would blame its caller instead.
// Damage in the other options does no harm.
func (p *Pebble) checkOptions(dir, path string) error {
	f, err := p.fs.Open(path)
	if err != nil {
		return nil // Pebble has a better error
	}
	defer f.Close()
	b, err := io.ReadAll(f)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "cannot read %s", path)
	}
	if err := p.po.CheckCompatibility(dir, string(b)); err != nil {
		return CorruptFile(path, err)
	}
	return nil
}

// checkFile checks a log, or a manifest if number is 0: the chunks of a manifest have no
// number.
func checkFile(fs vfs.FS, dir, name string, number uint32) error {
	f, err := fs.Open(fs.PathJoin(dir, name))
	if err != nil {
		return nil // Pebble has a better error
	}
	defer f.Close()
	b, err := io.ReadAll(f)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "cannot read %s", name)
	}
	bad := firstBadChunk(b, number)
	if bad == len(b) || !wasSynced(b, bad, number) {
		return nil
	}
	return fault.New(fault.Corrupt, "file %s is damaged at offset %d of %d", fs.PathJoin(dir, name), bad, len(b))
}

// chunk is a chunk whose checksum is right.
type chunk struct {
	end    int
	kind   byte
	synced uint64 // 0 in older formats
}

// chunkAt reads the chunk at an offset. ok is false if its checksum is wrong.
func chunkAt(b []byte, at int, number uint32) (c chunk, ok bool) {
	block := min(len(b), (at/frameBlock+1)*frameBlock)
	if at+headerLegacy > block {
		return c, false
	}
	c.kind = b[at+6]
	size := headerLegacy
	switch {
	case c.kind == 0 || c.kind > lastSyncedType || (c.kind > lastLegacyType) != (number != 0):
		return c, false
	case c.kind > lastNumberType:
		size = headerSynced
	case c.kind > lastLegacyType:
		size = headerNumbered
	}
	c.end = at + size + int(binary.LittleEndian.Uint16(b[at+4:]))
	if at+size > block || c.end > block {
		return c, false
	}
	if number != 0 && binary.LittleEndian.Uint32(b[at+headerLegacy:]) != number {
		return c, false
	}
	if size == headerSynced {
		c.synced = binary.LittleEndian.Uint64(b[at+headerNumbered:])
	}
	sum := crc32.Checksum(b[at+6:c.end], castagnoli)
	return c, binary.LittleEndian.Uint32(b[at:]) == (sum>>15|sum<<17)+0xa282ead8
}

// firstBadChunk returns the offset of the first chunk with a wrong checksum, or the end.
func firstBadChunk(b []byte, number uint32) int {
	at := 0
	for at < len(b) {
		if c, ok := chunkAt(b, at, number); ok {
			at = c.end
			continue
		}
		// Zeros fill the end of a block that has no room for another chunk.
		block := min(len(b), (at/frameBlock+1)*frameBlock)
		if block-at >= headerSynced || len(bytes.Trim(b[at:block], "\x00")) > 0 {
			return at
		}
		at = block
	}
	return at
}

// wasSynced says whether the bad chunk at an offset was synced.
func wasSynced(b []byte, bad int, number uint32) bool {
	for at := bad + 1; at < len(b); at++ {
		c, ok := chunkAt(b, at, number)
		// Pebble syncs each edit of a manifest before it writes the next one.
		if ok && (number == 0 || c.synced > uint64(bad)) {
			return true
		}
	}
	return number == 0 && isCompleteLastChunk(b, bad)
}

// isCompleteLastChunk says whether the last chunk of a manifest is complete but has a wrong checksum. A
// write that was cut off leaves a chunk that is too short or contains sectors of zeros.
func isCompleteLastChunk(b []byte, at int) bool {
	if at+headerLegacy > len(b) || at+headerLegacy+int(binary.LittleEndian.Uint16(b[at+4:])) != len(b) {
		return false
	}
	zeros := func(part []byte) bool { return len(bytes.Trim(part, "\x00")) == 0 }
	next := min(len(b), (at/sectorBytes+1)*sectorBytes)
	return !zeros(b[at:next]) && !slices.ContainsFunc(slices.Collect(slices.Chunk(b[next:], sectorBytes)), zeros)
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)
