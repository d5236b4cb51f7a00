package pebbleengine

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

// A crash can leave a torn write at the end of Pebble's manifest or of its newest write-ahead log.
// When Pebble finds a chunk with a bad checksum in one of these files, it assumes a torn write and
// ignores the rest of the file. A flipped bit could therefore silently discard synced writes.
//
// To prevent that, checkFiles runs before Pebble opens the store, and distinguishes corruption from
// a torn write. A bad chunk is corrupt if later data in the file proves that the chunk had been
// synced.
//
// Both files consist of 32 KiB blocks, which contain chunks. A chunk header has a masked CRC32C,
// the payload length and a type. In a write-ahead log, the header also has the log's file number.
// Newer log formats add the offset up to which the log had been synced when the chunk was written.

const (
	frameBlock     = 32 << 10
	headerLegacy   = 7
	headerNumbered = headerLegacy + 4
	headerSynced   = headerNumbered + 8
	lastLegacyType = 4
	lastNumberType = 8
	lastSyncedType = 12
	sectorBytes    = 512 // the smallest unit that a disk writes
)

// checkFiles returns a Corrupt error if the manifest or the newest write-ahead log is corrupt.
func (p *Pebble) checkFiles(dir string) error {
	fs := p.fs
	desc, err := pebble.Peek(dir, fs)
	if err != nil || !desc.Exists {
		return nil // leave it to pebble.Open, which gives a better error message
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

// checkOptions removes Pebble's newest OPTIONS file if it is corrupt. The file holds no data, and
// Pebble writes a new one when it opens the store.
//
// At startup, Pebble compares some of its options with this file, and reports a mismatch as a
// configuration error. Almanac never changes those options, so a mismatch really means that the
// file is corrupt. Corruption in the rest of the file is harmless.
func (p *Pebble) checkOptions(dir, path string) error {
	f, err := p.fs.Open(path)
	if err != nil {
		return nil // leave it to pebble.Open, which gives a better error message
	}
	defer f.Close()
	b, err := io.ReadAll(f)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "cannot read %s", path)
	}
	if p.po.CheckCompatibility(dir, string(b)) != nil {
		return p.fs.Remove(path)
	}
	return nil
}

// checkFile checks a Pebble write-ahead log or manifest for corruption. For a write-ahead log, pass
// its file number in `number`; every chunk header must contain that number. For a manifest, pass 0.
func checkFile(fs vfs.FS, dir, name string, number uint32) error {
	f, err := fs.Open(fs.PathJoin(dir, name))
	if err != nil {
		return nil // leave it to pebble.Open, which gives a better error message
	}
	defer f.Close()
	Evict(f)
	b, err := io.ReadAll(f)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "cannot read %s", name)
	}
	bad := firstBadChunk(b, number)
	if bad == len(b) || !wasSynced(b, bad, number) {
		return nil
	}
	return fault.New(fault.Corrupt, "file %s is corrupt at offset %d of %d", fs.PathJoin(dir, name), bad, len(b))
}

// chunk describes one fragment of a Pebble log file. The fragment's checksum has been verified.
type chunk struct {
	end    int
	kind   byte
	synced uint64 // how far the log had been synced when this chunk was written; 0 in older formats
}

// chunkAt reads the chunk at offset `at`. The second result is false if the chunk's checksum is
// wrong.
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

// firstBadChunk returns the offset of the first chunk with a bad checksum, or len(b) if all chunks
// are valid.
func firstBadChunk(b []byte, number uint32) int {
	at := 0
	for at < len(b) {
		if c, ok := chunkAt(b, at, number); ok {
			at = c.end
			continue
		}
		// If too little of a block remains to hold another chunk, Pebble pads the block with zeros.
		block := min(len(b), (at/frameBlock+1)*frameBlock)
		if block-at >= headerSynced || len(bytes.Trim(b[at:block], "\x00")) > 0 {
			return at
		}
		at = block
	}
	return at
}

// wasSynced reports whether the invalid chunk had been synced to disk. If so, the chunk is corrupt
// rather than torn by a crash. The parameter `bad` is the chunk's offset.
func wasSynced(b []byte, bad int, number uint32) bool {
	for at := bad + 1; at < len(b); at++ {
		c, ok := chunkAt(b, at, number)
		// For a manifest (number == 0), any later valid chunk proves that the bad chunk was synced.
		// Pebble syncs each manifest edit before it writes the next one.
		if ok && (number == 0 || c.synced > uint64(bad)) {
			return true
		}
	}
	return number == 0 && isCompleteLastChunk(b, bad)
}

// isCompleteLastChunk helps to tell corruption from a write that was torn by a crash. It examines
// the invalid chunk at offset `at`, and reports whether that chunk ends the manifest and was
// written completely. If so, the chunk is corrupt. A torn chunk would be too short, or would
// contain sectors of zeros.
func isCompleteLastChunk(b []byte, at int) bool {
	if at+headerLegacy > len(b) || at+headerLegacy+int(binary.LittleEndian.Uint16(b[at+4:])) != len(b) {
		return false
	}
	zeros := func(part []byte) bool { return len(bytes.Trim(part, "\x00")) == 0 }
	next := min(len(b), (at/sectorBytes+1)*sectorBytes)
	return !zeros(b[at:next]) && !slices.ContainsFunc(slices.Collect(slices.Chunk(b[next:], sectorBytes)), zeros)
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)
