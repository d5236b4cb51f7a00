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

// Saving is a backup in progress. The backup is incremental: it reuses the chunks of its base
// backup, which is the latest backup in the archive. A Saving is safe for concurrent use until
// Finish is called.
type Saving struct {
	*Archive
	name        string
	began       time.Time
	base        string           // name of the base backup; empty if there is none or it was deleted
	baseCluster string           // ID of the cluster that the base backup was taken from
	baseRanges  map[uint64]Range // by range ID; omits ranges of the base backup that have a missing chunk

	clusters []string // the clusters that had backups in the archive at the start

	mu    sync.Mutex       // guards the following fields
	known map[string]Chunk // chunks that are already stored, by chunkKey
	sent  uint64
}

// gracePeriod is how long Prune keeps files that no manifest refers to. Such files may belong to a
// backup in progress, because a backup writes its manifest last.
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
	case fault.Corrupt, fault.Unimplemented, fault.NotFound: // the latest backup is unusable, so make a full backup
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

// OtherClusters returns the IDs of all other clusters that have backups in the archive.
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

// chunkKey returns the string under which a chunk is indexed in Saving.known. The first chunk of a
// range is indexed by the range ID. Any other chunk is indexed only by the key of its first record.
// This lets a range that a split has created reuse the chunks of the original range.
func chunkKey(r uint64, from []byte) string {
	if len(from) == 0 {
		return strconv.FormatUint(r, 10)
	}
	return string(from)
}

// UnchangedRange returns the base backup's manifest entry for a range. ok is true only if the range
// has had no writes since the base backup. The new backup can then reuse the entry.
func (s *Saving) UnchangedRange(cluster string, now Range) (r Range, ok bool) {
	r, ok = s.baseRanges[now.ID]
	return r, ok && s.baseCluster == cluster && r.Index == now.Index && r.Term == now.Term
}

// KnownChunk looks up an already stored chunk of range r, by the key of the chunk's first record.
// The chunk may come from the base backup or from an earlier attempt of this backup. sum is the
// chunk's SHA-256, or empty if there is no such chunk.
func (s *Saving) KnownChunk(r uint64, from []byte) (c Chunk, sum []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c = s.known[chunkKey(r, from)]
	sum, _ = hex.DecodeString(c.Sum)
	return c, sum
}

// Put compresses and stores one chunk of range r. The parameter `from` is the key at which the
// chunk starts.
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
	// Write the draft manifest before checking that the base backup still exists. Prune works in
	// the opposite order: it deletes backups first, and then reads drafts and manifests to find the
	// chunks in use. So either Prune sees this draft, or the check below sees that the base backup
	// is gone (S8).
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
