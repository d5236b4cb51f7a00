// Package archive stores backups in a local directory or in S3. A backup consists of a manifest,
// which describes its contents, and compressed chunks of records. Backups are incremental: a
// manifest can refer to the chunks of earlier backups. With a Key, both kinds of file are
// encrypted. The package does not interpret records, and does not communicate with the cluster.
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
	"sync"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Format is the highest format version of manifests and chunks that this binary reads. Format 2
// adds schedules, push groups and key leases. Format 3 adds the prefixes of webhook IDs, the
// flow limits of groups, and the rounds and indexes of retry lists. Format 4 adds the details of
// retry entries, the indexes of jobs by ID, and the records of jobs. Format 5 adds schedules
// without overlap. Format 6 adds the records of feature level 10.
const Format = 6

// format returns the format that the backup needs. It is one that the previous release reads,
// unless the cluster has finalized its upgrade.
func (m *Manifest) format() int {
	for _, o := range m.Owners {
		if _, marks := catalogue.Unmark(o.Record); marks >= catalogue.Format6Marks {
			return Format
		}
	}
	for _, record := range m.Users {
		if u, err := catalogue.UserTable.Decode(record); err == nil && rbac.HasInspect(u.Grants) {
			return Format
		}
	}
	for _, record := range m.Roles {
		if r, err := catalogue.RoleTable.Decode(record); err == nil && rbac.HasInspect(r.Grants) {
			return Format
		}
	}
	return 5
}

// Manifest describes the contents of a backup. It is written last, so an interrupted backup has no
// manifest.
type Manifest struct {
	Format   int       `json:"format"`
	Name     string    `json:"name"`
	Cluster  string    `json:"cluster"`
	Revision uint64    `json:"revision"`
	Made     time.Time `json:"made"`
	Owners   []Owner   `json:"owners"`
	Ranges   []Range   `json:"ranges"`
	Users    [][]byte  `json:"users,omitempty"` // Users and Roles are encoded as in the API
	Roles    [][]byte  `json:"roles,omitempty"`
	// AccessControl records whether the cluster had access control enabled. Releases up to 0.5.0
	// omit and ignore it, so it needs no new format.
	AccessControl *bool `json:"access_control,omitempty"`
	// Omitted lists the keyspaces and topics that the backup excludes. Each entry has a name, and
	// also an ID if the ID is known.
	Omitted []Owner `json:"omitted,omitempty"`
	// Complete is set if the backup excludes nothing. Manifests from older releases have neither
	// Complete nor Omitted.
	Complete bool `json:"complete,omitempty"`
	// Salvage is set if the backup was built from data directories instead of a running cluster.
	Salvage *Salvage `json:"salvage,omitempty"`
	// Scheduled is set if the backup is one of a regular series, which Thin may delete. A release
	// that does not know the field ignores it, so it needs no new format.
	Scheduled bool `json:"scheduled,omitempty"`
}

// Owner describes a keyspace or a topic in a backup. Exactly one of Keyspace and Topic is set.
// Record holds the settings of the keyspace or topic, and Groups holds a topic's consumer groups.
// Both are encoded as in the API.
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

// String returns a description for messages, such as `topic "orders"`.
func (o *Owner) String() string {
	if o.Topic != "" {
		return fmt.Sprintf("topic %q", o.Topic)
	}
	return fmt.Sprintf("keyspace %q", o.Keyspace)
}

// Range lists the chunks of one range, in key order. Index and Term identify the last entry of the
// range's log. If a range has the same Index and Term in two backups, its records are identical in
// both.
type Range struct {
	ID        uint64  `json:"id"`
	Index     uint64  `json:"index"`
	Term      uint64  `json:"term"`
	Keyspace  uint64  `json:"keyspace,omitempty"` // the keyspace's ID; 0 if the range belongs to a topic
	Topic     uint64  `json:"topic,omitempty"`
	Horizon   uint64  `json:"horizon,omitempty"`
	Start     []byte  `json:"start,omitempty"`     // the range's first key; set only for a range of a keyspace
	Partition uint32  `json:"partition,omitempty"` // the range's first partition, if it belongs to a topic
	Automatic bool    `json:"automatic,omitempty"` // an automatic split created the range
	Gaps      []Gap   `json:"gaps,omitempty"`
	Chunks    []Chunk `json:"chunks"`
}

// Gap is a period that is missing from a range's history, because the range was restored from a
// backup. It lies between the revisions After and Before.
type Gap struct {
	After  uint64 `json:"after"`
	Before uint64 `json:"before"`
}

// Chunk identifies a file of compressed records. Backup names the backup that wrote the file, and
// Sum is the SHA-256 of the records. The file is named after Sum, unless it is encrypted.
type Chunk struct {
	Backup string `json:"backup"`
	Sum    string `json:"sum"`
	File   string `json:"file,omitempty"` // the random name of an encrypted file
	From   []byte `json:"from,omitempty"` // key of the first record; empty for the first chunk of a range
	Bytes  int    `json:"bytes"`          // uncompressed size of the records
	Stored int64  `json:"stored"`         // size of the file, in bytes
}

const (
	manifests = "backups/"
	drafts    = "drafts/" // manifests of backups that are being finished
	chunks    = "chunks/"
)

func (c *Chunk) path() string { return chunks + c.Backup + "/" + cmp.Or(c.File, c.Sum) + ".zst" }

// Archive is a location that holds backups. It is safe for concurrent use.
type Archive struct {
	location string // as the user specified it
	files    files
	key      *Key  // nil if the archive is not encrypted
	root     files // set only with a key: the location itself, of which files is a subfolder
	encoder  *zstd.Encoder
	decoder  *zstd.Decoder
	// corrupt holds the paths of the chunks that Get has found corrupt. New backups do not
	// reuse them.
	corrupt sync.Map
}

// Open returns the archive at location, which is either a directory or s3://BUCKET/PREFIX. The
// directory need not exist yet.
func Open(location string) (*Archive, error) {
	at, err := openFiles(location)
	if err != nil {
		return nil, err
	}
	// zstd's own checksum is redundant, because each chunk is verified by its SHA-256.
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderCRC(false))
	if err != nil {
		return nil, err
	}
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderMaxMemory(maxChunkBytes))
	return &Archive{location: location, files: at, encoder: encoder, decoder: decoder}, err
}

func openFiles(location string) (files, error) {
	const remedy = "specify a directory on this machine, or s3://BUCKET/PREFIX"
	switch {
	case strings.TrimSpace(location) == "": // This is typically an unset variable.
		return nil, fault.New(fault.Invalid, "the backup location is empty").WithRemedy(remedy)
	case strings.HasPrefix(strings.ToLower(location), "s3:"):
		return openBucket(location)
	case strings.Contains(location, "://"):
		return nil, fault.New(fault.Invalid, "%q is neither a directory nor an S3 location",
			location).WithRemedy(remedy)
	}
	path, err := datadir.LocalPath(location)
	return &dir{path}, err
}

// maxChunkBytes limits the decompressed size of a chunk, so that a corrupt chunk cannot exhaust
// memory. The limit is high because a single record can be as large as a whole client request.
const maxChunkBytes = 64 << 20

// Name returns the name for a backup whose start time is `at`. Names sort chronologically. The
// parameter `number` distinguishes backups that start in the same millisecond.
func Name(at time.Time, number uint16) string {
	return strings.Replace(at.UTC().Format("20060102-150405.000"), ".", "-", 1) + fmt.Sprintf("-%04x", number)
}

// Get reads a chunk, verifies its checksum, and returns its decompressed records.
func (a *Archive) Get(ctx context.Context, c *Chunk) ([]byte, error) {
	packed, err := a.load(ctx, c.path())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, a.missingChunk(c)
	}
	if err != nil && fault.KindOf(err) != fault.Corrupt { // the checksum below reports corruption
		return nil, err
	}
	records, err := a.decoder.DecodeAll(packed, nil)
	if sum := sha256.Sum256(records); err != nil || hex.EncodeToString(sum[:]) != c.Sum {
		a.corrupt.Store(c.path(), true)
		return nil, fault.New(fault.Corrupt, "chunk %s of the backup is corrupt: it has changed since it was written",
			a.shown(c.path())).
			WithRemedy("restore an earlier backup (`almanac backup verify` lists the intact ones); also move the " +
				"corrupt file elsewhere so that new backups do not reuse it")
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
			return a.missingChunk(c)
		}
	}
	return nil
}

func (a *Archive) missingChunk(c *Chunk) error {
	return fault.New(fault.NotFound, "chunk %s of the backup is missing", a.shown(c.path())).
		WithRemedy("restore an earlier backup; `almanac backup verify` lists the intact ones")
}

// shown returns the path of a file relative to the location, for messages.
func (a *Archive) shown(name string) string {
	if a.key != nil {
		return encryptedFolder + name
	}
	return name
}

// encode returns a manifest as a line of JSON, with its SHA-256 on the next line.
func encode(m *Manifest) []byte {
	text, _ := json.Marshal(m) // cannot fail for the types in a Manifest
	sum := sha256.Sum256(text)
	return append(append(text, '\n'), hex.EncodeToString(sum[:])+"\n"...)
}

// List returns the names of all backups in lexical order. To get the backups in order of revision,
// use Entries.
func (a *Archive) List(ctx context.Context) ([]string, error) {
	files, err := a.ownFiles(ctx, manifests)
	var names []string
	for _, f := range files {
		names = append(names, backupName(f))
	}
	slices.Sort(names)
	return names, err
}

// Read returns the manifest of the named backup. If name is empty, it returns the manifest of the
// latest backup.
func (a *Archive) Read(ctx context.Context, name string) (*Manifest, error) {
	if name == "" {
		entries, err := a.Entries(ctx)
		if err != nil {
			return nil, err
		}
		if len(entries) == 0 {
			return nil, a.NoBackup()
		}
		name = entries[len(entries)-1].Name
	}
	text, err := a.load(ctx, manifests+name+".json")
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fault.New(fault.NotFound, "there is no backup %q in %s",
			name, a.location).WithRemedy("see `almanac backup list %s`", a.Arguments())
	}
	if err != nil {
		return nil, err
	}
	m, err := decode(name, text)
	// A user may rename a manifest, but untrusted storage must not pass an old backup off as a new
	// one.
	if err == nil && a.key != nil && m.Name != name && ownFile.MatchString(manifests+name+".json") {
		return nil, fault.New(fault.Corrupt, "the manifest of backup %s has been replaced by that of backup %s",
			name, m.Name).WithRemedy("restore another backup")
	}
	return m, err
}

// NoBackup returns the error for an archive without backups.
func (a *Archive) NoBackup() error {
	return fault.New(fault.NotFound, "there is no backup in %s", a.location).
		WithRemedy("check the location, or create a backup: almanac backup create %s", a.Arguments())
}

func decode(name string, text []byte) (*Manifest, error) {
	corrupt := fault.New(fault.Corrupt, "the manifest of backup %s is corrupt: it has changed since it was written",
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
			WithRemedy("use the version that created the backup, or a later one")
	}
	for c := range m.Chunks() {
		// Reject path characters. These fields become part of a file path, and that path must stay
		// inside the archive.
		if strings.ContainsAny(c.Backup+c.Sum+c.File, "/\\.") {
			return nil, corrupt
		}
	}
	return m, nil
}

// Time returns the time of the backup's snapshot, by the cluster's clock.
func (m *Manifest) Time() time.Time { return time.UnixMilli(base.Timestamp(m.Revision).Millis()) }

// OmissionsKnown reports whether the manifest records which keyspaces and topics the backup
// excludes. Manifests from older releases do not.
func (m *Manifest) OmissionsKnown() bool { return m.Complete || len(m.Omitted) > 0 || m.Salvage != nil }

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

// RangesOf returns the ranges that belong to the keyspace or topic o.
func (m *Manifest) RangesOf(o *Owner) (list []*Range) {
	for i := range m.Ranges {
		r := &m.Ranges[i]
		if cmp.Or(r.Keyspace, r.Topic) == o.ID && (r.Topic != 0) == (o.Topic != "") {
			list = append(list, r)
		}
	}
	return list
}
