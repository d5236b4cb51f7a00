package archive

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"maps"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Saving is a backup in progress. It is incremental: chunks that its base, the latest backup in the
// archive, already has are not stored again. It is safe for concurrent use until Finish is called.
type Saving struct {
	*Archive
	name        string
	began       time.Time
	base        string           // name of the base backup; empty if there is none or it was deleted
	baseCluster string           // ID of the cluster that the base backup was taken from
	baseRanges  map[uint64]Range // the base backup's ranges whose chunks all exist, by range ID

	clusters []string // the clusters that had backups in the archive at the start

	mu    sync.Mutex       // guards the following fields
	known map[string]Chunk // chunks that are already stored, by chunkKey
	sent  uint64
}

// gracePeriod is how long Prune keeps files that no manifest refers to. They may belong to a backup
// in progress, which writes its manifest last.
const gracePeriod = 7 * 24 * time.Hour

// Begin starts a backup with the given name, based on the latest backup in the archive, if any.
func (a *Archive) Begin(ctx context.Context, name string, now time.Time) (*Saving, error) {
	s := &Saving{Archive: a, name: name, began: now, baseRanges: make(map[uint64]Range), known: make(map[string]Chunk)}
	entries, err := a.Entries(ctx)
	if err != nil || len(entries) == 0 {
		return s, err
	}
	s.clusters = Clusters(entries)
	latest := entries[len(entries)-1].Name
	last, err := a.Read(ctx, latest)
	switch fault.KindOf(err) {
	case 0:
	case fault.Corrupt, fault.Unimplemented, fault.NotFound: // make a full backup instead
		return s, nil
	default:
		return nil, err
	}
	files, err := a.ownFiles(ctx, chunks)
	if err != nil {
		return nil, err
	}
	stored := sizes(files)
	s.base, s.baseCluster = latest, last.Cluster
	for _, r := range last.Ranges {
		intact := true
		for _, c := range r.Chunks {
			if stored[c.path()] != c.Stored { // the file is missing or has the wrong size, so it cannot be reused
				intact = false
				continue
			}
			s.known[chunkKey(r.ID, c.From)] = c
		}
		if intact {
			s.baseRanges[r.ID] = r
		}
	}
	return s, nil
}

// OtherClusters returns the clusters, except the given one, that have backups in the archive.
func (s *Saving) OtherClusters(cluster string) []string {
	return slices.DeleteFunc(slices.Clone(s.clusters), func(c string) bool { return c == cluster })
}

func sizes(files []file) map[string]int64 {
	all := make(map[string]int64, len(files))
	for _, f := range files {
		all[f.name] = f.bytes
	}
	return all
}

// chunkKey identifies a chunk by its starting point: its first key or, for the first chunk of a
// range, the range ID. After a split, the new range can thus reuse the chunks of the original range
// from the next chunk boundary on.
func chunkKey(r uint64, from []byte) string {
	if len(from) == 0 {
		return strconv.FormatUint(r, 10)
	}
	return string(from)
}

// UnchangedRange returns the base backup's entry for a range. ok is true only if the range has not
// been written since, so that the entry can be reused as it is.
func (s *Saving) UnchangedRange(cluster string, now Range) (r Range, ok bool) {
	r, ok = s.baseRanges[now.ID]
	return r, ok && s.baseCluster == cluster && r.Index == now.Index && r.Term == now.Term
}

// KnownChunk returns the chunk of range r that starts at the key from, if the base backup or an
// earlier attempt of this backup has stored one. sum is its SHA-256, and is empty if there is no
// such chunk.
func (s *Saving) KnownChunk(r uint64, from []byte) (c Chunk, sum []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c = s.known[chunkKey(r, from)]
	sum, _ = hex.DecodeString(c.Sum)
	return c, sum
}

// Put compresses and stores a chunk with the records of range r that start at the key from.
func (s *Saving) Put(ctx context.Context, r uint64, from, records []byte) (Chunk, error) {
	sum := sha256.Sum256(records)
	packed := s.encoder.EncodeAll(records, make([]byte, 0, s.encoder.MaxEncodedSize(len(records))))
	c := Chunk{
		Backup: s.name, Sum: hex.EncodeToString(sum[:]), From: from, Bytes: len(records), Stored: int64(len(packed)),
	}
	if err := s.files.write(ctx, c.path(), packed); err != nil {
		return c, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.known[chunkKey(r, from)] = c
	s.sent += uint64(len(packed))
	return c, nil
}

// Sent returns the number of compressed bytes that Put has stored.
func (s *Saving) Sent() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sent
}

// Finish completes the backup by storing its manifest, and returns true.
//
// If the base backup has been deleted in the meantime, its chunks may be gone too. Finish then
// returns false without storing the manifest, and the caller must save all ranges again. That
// second pass uploads only the chunks that had been reused from the base backup.
func (s *Saving) Finish(ctx context.Context, m *Manifest, now time.Time) (bool, error) {
	if now.Sub(s.began) > gracePeriod {
		return false, fault.New(fault.Deadline,
			"the backup has taken more than a week, so some of its chunks may have been pruned").
			WithRemedy("create a new backup, from a machine with a faster connection to the backup location")
	}
	m.Format, m.Name, m.Complete = Format, s.name, len(m.Omitted) == 0
	text := encode(m)
	file := m.Name + ".json"
	// Write the draft before checking that the base backup still exists. Prune deletes backups
	// first, and only then reads the drafts and manifests to find the chunks in use. So either
	// Prune sees this draft, or the check below sees that the base is gone (S8).
	if err := s.files.write(ctx, drafts+file, text); err != nil {
		return false, err
	}
	if s.base != "" {
		names, err := s.List(ctx)
		if err != nil {
			return false, err
		}
		if !slices.Contains(names, s.base) {
			s.base = ""
			clear(s.baseRanges)
			maps.DeleteFunc(s.known, func(_ string, c Chunk) bool { return c.Backup != s.name })
			return false, nil
		}
	}
	if err := s.files.write(ctx, manifests+file, text); err != nil {
		return false, err
	}
	_ = s.files.remove(ctx, drafts+file) // if this fails, Prune removes the draft later
	return true, nil
}
