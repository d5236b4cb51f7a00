package datadir

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"os"
	"path/filepath"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// rootFile holds the saved credentials of the user root, followed by their CRC32C.
const rootFile = "ROOT"

// SaveRoot durably stores the credentials of the user root. The node uses them to authenticate root
// after a restart. If the write fails, SaveRoot removes the previously stored credentials, because
// they may have been revoked.
func (d *Dir) SaveRoot(record []byte) error {
	path := filepath.Join(d.path, rootFile)
	sum := binary.BigEndian.AppendUint32(nil, crc32.Checksum(record, castagnoli))
	err := Replace(path, string(record)+string(sum), 0o600)
	if err != nil {
		if removal := os.Remove(path); !errors.Is(removal, os.ErrNotExist) {
			err = errors.Join(err, removal)
		}
	}
	return err
}

// Root returns the credentials of the user root, as SaveRoot stored them. It returns false if none
// are stored.
func (d *Dir) Root() (record []byte, ok bool, err error) {
	text, ok, err := d.readFile(rootFile)
	if err != nil || !ok {
		return nil, false, err
	}
	end := max(0, len(text)-crc32.Size)
	record = []byte(text[:end])
	if text[end:] != string(binary.BigEndian.AppendUint32(nil, crc32.Checksum(record, castagnoli))) {
		return nil, false, fault.New(fault.Corrupt, "data directory %s: its %s file is corrupt", d.path, rootFile).
			WithRemedy("wait until the node can reach a quorum; the node then rewrites the file")
	}
	return record, true, nil
}
