// Package archive stores backups. Each has a manifest, which says what is in it, and chunks with
// records. The package refuses to know where they come from and go to.
package archive

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
)

// Format is the version of the manifests and chunks that this version writes. It reads all up to
// there.
const Format = 1

// Manifest says what is in a backup. It is written last, so a backup that was interrupted has none.
type Manifest struct {
	Format   int       `json:"format"`
	Name     string    `json:"name"`
	Cluster  string    `json:"cluster"`
	Revision uint64    `json:"revision"`
	Made     time.Time `json:"made"`
	Owners   []Owner   `json:"owners"`
	Ranges   []Range   `json:"ranges"`
	Users    [][]byte  `json:"users,omitempty"` // and roles, as in the API
	Roles    [][]byte  `json:"roles,omitempty"`
	// Omitted lists the keyspaces and topics that the backup excludes, by name and, if known, ID.
	Omitted []Owner `json:"omitted,omitempty"`
	// Complete is set if the backup excludes nothing. Older manifests have neither field.
	Complete bool `json:"complete,omitempty"`
}

// Owner is a keyspace or a topic. The name of the other one is empty. Record and Groups are as in
// the API.
type Owner struct {
	Keyspace string   `json:"keyspace,omitempty"`
	Topic    string   `json:"topic,omitempty"`
	ID       uint64   `json:"id"`
	Record   []byte   `json:"record"`
	Groups   [][]byte `json:"groups,omitempty"`
	Made     uint64   `json:"made,omitempty"`
	// FormerIDs are the IDs that a restored keyspace had in earlier clusters.
	FormerIDs []uint64 `json:"former_ids,omitempty"`
}

// String returns the kind and the name, for messages.
func (o *Owner) String() string {
	if o.Topic != "" {
		return fmt.Sprintf("topic %q", o.Topic)
	}
	return fmt.Sprintf("keyspace %q", o.Keyspace)
}

// Range has the chunks of a range, in the order of their records. Index and Term are those of the
// last entry of its log: while that is the same, so are the records.
type Range struct {
	ID        uint64  `json:"id"`
	Index     uint64  `json:"index"`
	Term      uint64  `json:"term"`
	Keyspace  uint64  `json:"keyspace,omitempty"` // its id; 0 if it belongs to a topic
	Topic     uint64  `json:"topic,omitempty"`
	Horizon   uint64  `json:"horizon,omitempty"`
	Start     []byte  `json:"start,omitempty"`     // first key, in a keyspace
	Partition uint32  `json:"partition,omitempty"` // first one, of a topic
	Gaps      []Gap   `json:"gaps,omitempty"`
	Chunks    []Chunk `json:"chunks"`
}

// Gap is a time between two revisions of which a range knew nothing.
type Gap struct {
	After  uint64 `json:"after"`
	Before uint64 `json:"before"`
}

// Chunk names a chunk: the backup that has written it, and the SHA-256 of its records.
type Chunk struct {
	Backup string `json:"backup"`
	Sum    string `json:"sum"`
	From   []byte `json:"from,omitempty"` // the key of its first record; empty: it is the first chunk of its range
	Bytes  int    `json:"bytes"`          // of its records
	Stored int64  `json:"stored"`         // bytes of its file
}

const (
	manifests = "backups/"
	drafts    = "drafts/" // of manifests
	chunks    = "chunks/"
)

func (c *Chunk) path() string { return chunks + c.Backup + "/" + c.Sum + ".zst" }

// Archive is a place with backups. Safe for concurrent use.
type Archive struct {
	location string // as the user names it
	files    files
	encoder  *zstd.Encoder
	decoder  *zstd.Decoder
}

// Open returns the archive in a directory, which need not exist yet, or in S3 at
// s3://BUCKET/PREFIX.
func Open(location string) (*Archive, error) {
	at, err := openFiles(location)
	if err != nil {
		return nil, err
	}
	// chunks have their SHA-256
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderCRC(false))
	if err != nil {
		return nil, err
	}
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxChunkBytes))
	return &Archive{location: location, files: at, encoder: encoder, decoder: decoder}, err
}

func openFiles(location string) (files, error) {
	const remedy = "name a directory on this machine, or s3://BUCKET/PREFIX"
	switch {
	case strings.TrimSpace(location) == "": // This is typically an unset variable.
		return nil, fault.New(fault.Invalid, "the backup location is empty").WithRemedy(remedy)
	case strings.HasPrefix(strings.ToLower(location), "s3:"):
		return openBucket(location)
	case strings.Contains(location, "://"):
		return nil, fault.New(fault.Invalid, "%q is neither a directory nor an S3 location", location).WithRemedy(remedy)
	}
	path, err := datadir.LocalPath(location)
	return &dir{path}, err
}

// maxChunkBytes bounds the records of a chunk, so that a damaged one takes no more memory. A record can
// be as large as a request.
const maxChunkBytes = 64 << 20

// Name returns the name of a backup that begins at a time. Later ones have higher names, and the
// number tells two of one moment apart.
func Name(at time.Time, number uint16) string {
	return strings.Replace(at.UTC().Format("20060102-150405.000"), ".", "-", 1) + fmt.Sprintf("-%04x", number)
}

// Get returns the records of a chunk.
func (a *Archive) Get(ctx context.Context, c *Chunk) ([]byte, error) {
	packed, err := a.files.read(ctx, c.path())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, missingChunk(c)
	}
	if err != nil {
		return nil, err
	}
	records, err := a.decoder.DecodeAll(packed, nil)
	if sum := sha256.Sum256(records); err != nil || hex.EncodeToString(sum[:]) != c.Sum {
		return nil, fault.New(fault.Corrupt, "chunk %s of the backup has changed since it was written", c.path()).
			WithRemedy("restore an earlier backup; almanac backup verify says which are whole; move that file away, " +
				"so that new backups do not build on it")
	}
	return records, nil
}

// CheckChunks returns an error if the file of a chunk is missing. It does not read the files.
func (a *Archive) CheckChunks(ctx context.Context, list []*Chunk) error {
	files, err := a.ownFiles(ctx, chunks)
	if err != nil {
		return err
	}
	stored := sizes(files)
	for _, c := range list {
		if _, ok := stored[c.path()]; !ok {
			return missingChunk(c)
		}
	}
	return nil
}

func missingChunk(c *Chunk) error {
	return fault.New(fault.NotFound, "the backup lacks its chunk %s", c.path()).
		WithRemedy("restore an earlier backup; almanac backup verify lists the intact ones")
}

// encode returns a manifest as a line of JSON, with its SHA-256 on the next line.
func encode(m *Manifest) []byte {
	text, _ := json.Marshal(m) // its types always have an encoding
	sum := sha256.Sum256(text)
	return append(append(text, '\n'), hex.EncodeToString(sum[:])+"\n"...)
}

// List returns the names of all backups in lexical order. Entries has their true order.
func (a *Archive) List(ctx context.Context) ([]string, error) {
	files, err := a.ownFiles(ctx, manifests)
	var names []string
	for _, f := range files {
		names = append(names, backupName(f))
	}
	slices.Sort(names)
	return names, err
}

// Read returns the manifest of a backup, or that of the latest backup if the name is empty.
func (a *Archive) Read(ctx context.Context, name string) (*Manifest, error) {
	if name == "" {
		entries, err := a.Entries(ctx)
		if err != nil {
			return nil, err
		}
		if len(entries) == 0 {
			return nil, a.noBackup()
		}
		name = entries[len(entries)-1].Name
	}
	text, err := a.files.read(ctx, manifests+name+".json")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fault.New(fault.NotFound, "there is no backup %q in %s",
			name, a.location).WithRemedy("see almanac backup list %s", fault.Word(a.location))
	}
	if err != nil {
		return nil, err
	}
	return decode(name, text)
}

func (a *Archive) noBackup() error {
	return fault.New(fault.NotFound, "there is no backup in %s", a.location).
		WithRemedy("check the location, or create a backup: almanac backup create %s", fault.Word(a.location))
}

func decode(name string, text []byte) (*Manifest, error) {
	corrupt := fault.New(fault.Corrupt, "the manifest of backup %s has changed since it was written",
		name).WithRemedy("restore another backup")
	text, rest, _ := bytes.Cut(text, []byte("\n"))
	if sum := sha256.Sum256(text); hex.EncodeToString(sum[:]) != strings.TrimSpace(string(rest)) {
		return nil, corrupt
	}
	m := &Manifest{}
	if err := json.Unmarshal(text, m); err != nil {
		return nil, corrupt
	}
	if m.Format > Format {
		return nil, fault.New(fault.Unimplemented,
			"backup %s has format %d, and this version of almanac reads formats up to %d", name, m.Format, Format).
			WithRemedy("use the version that made the backup, or a later one")
	}
	for c := range m.Chunks() {
		if strings.ContainsAny(c.Backup+c.Sum, "/\\.") { // they are names of files
			return nil, corrupt
		}
	}
	return m, nil
}

// OmissionsKnown reports whether the manifest records what the backup excludes.
func (m *Manifest) OmissionsKnown() bool { return m.Complete || len(m.Omitted) > 0 }

// Chunks returns the chunks of all ranges.
func (m *Manifest) Chunks() iter.Seq[*Chunk] {
	return func(yield func(*Chunk) bool) {
		for i := range m.Ranges {
			for j := range m.Ranges[i].Chunks {
				if !yield(&m.Ranges[i].Chunks[j]) {
					return
				}
			}
		}
	}
}

// Of returns the ranges that belong to an owner.
func (m *Manifest) Of(o *Owner) (list []*Range) {
	for i := range m.Ranges {
		r := &m.Ranges[i]
		if cmp.Or(r.Keyspace, r.Topic) == o.ID && (r.Topic != 0) == (o.Topic != "") {
			list = append(list, r)
		}
	}
	return list
}
