package archive

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"maps"
	"math"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Saving is a backup in progress. The backup is incremental: it reuses chunks from the most recent
// backup in the archive, called the base backup. A Saving is safe for concurrent use until Finish
// is called.
type Saving struct {
	*Archive
	name        string
	began       time.Time
	base        string           // name of the base backup; empty if there is none, or if it has been deleted
	baseCluster string           // ID of the cluster that the base backup was taken from
	baseRanges  map[uint64]Range // the base backup's ranges, by ID, except those with a damaged chunk

	mu    sync.Mutex       // guards the following fields
	known map[string]Chunk // chunks that are already in the archive; see chunkKey for the map's keys
	sent  uint64
	// private holds the files that this backup may have written, and that no other backup can refer
	// to. Other backups learn of chunks only from a manifest.
	private map[string]bool
}

// gracePeriod is how long Prune keeps files for which it has seen no manifest. Such files may
// belong to a backup in progress, because a backup writes its manifest last.
const gracePeriod = 7 * 24 * time.Hour

// Begin starts a backup with the given name. If the archive already has backups, the new one is
// incremental to the most recent.
func (a *Archive) Begin(ctx context.Context, name string, now time.Time) (*Saving, error) {
	s := &Saving{
		Archive: a, name: name, began: now,
		baseRanges: make(map[uint64]Range), known: make(map[string]Chunk), private: make(map[string]bool),
	}
	if a.key != nil {
		if err := a.markEncrypted(ctx); err != nil {
			return nil, err
		}
	}
	names, err := a.List(ctx)
	if err != nil || len(names) == 0 {
		return s, err
	}
	latest := chooseBase(names, now)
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
			_, corrupt := a.corrupt.Load(c.path())
			if corrupt || stored[c.path()] != c.Stored { // a missing file has the size 0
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

// chooseBase returns the most recent of the sorted names. It goes by name, so that a backup reads
// only one manifest. A poor choice merely costs a larger upload.
func chooseBase(names []string, now time.Time) string {
	// A backup that a wrong clock has dated in the future must not stay the base until that date.
	limit := Name(now, math.MaxUint16)
	for _, name := range slices.Backward(names) {
		if name <= limit {
			return name
		}
	}
	return names[len(names)-1]
}

// BaseCluster returns the ID of the cluster that the base backup was taken from, or "" if the
// backup began without a base.
func (s *Saving) BaseCluster() string { return s.baseCluster }

func sizes(files []file) map[string]int64 {
	all := make(map[string]int64, len(files))
	for _, f := range files {
		all[f.name] = f.bytes
	}
	return all
}

// chunkKey returns a chunk's key in the map Saving.known. For the first chunk of a range, that is
// the range ID. For any other chunk, it is the key of the chunk's first record. Omitting the range
// ID lets the new range after a split reuse the chunks of the original range.
func chunkKey(r uint64, from []byte) string {
	if len(from) == 0 {
		return strconv.FormatUint(r, 10)
	}
	return string(from)
}

// UnchangedRange returns the base backup's manifest entry for a range, so that the new backup can
// reuse the entry. It returns true only if the range has had no writes since the base backup. That
// is unknown for a salvaged range, whose Index is 0.
func (s *Saving) UnchangedRange(cluster string, now Range) (r Range, ok bool) {
	r, ok = s.baseRanges[now.ID]
	return r, ok && now.Index != 0 && s.baseCluster == cluster && r.Index == now.Index && r.Term == now.Term
}

// KnownChunk looks for a chunk of range r that is already in the archive and starts at the key
// `from`. Either the base backup or an earlier attempt of this backup stored the chunk. The second
// result is the chunk's SHA-256, or empty if no chunk was found.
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
	c := Chunk{Backup: s.name, Sum: hex.EncodeToString(sum[:]), From: from, Bytes: len(records)}
	if s.key != nil {
		c.File = randomFileName()
	}
	var err error
	c.Stored, err = s.storePrivate(ctx, c.path(), packed)
	if err != nil {
		return c, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.known[chunkKey(r, from)] = c
	s.sent += uint64(c.Stored)
	return c, nil
}

// storePrivate writes a file that Abort deletes. Even a write that fails may store the file.
func (s *Saving) storePrivate(ctx context.Context, name string, data []byte) (size int64, err error) {
	s.mu.Lock()
	s.private[name] = true
	s.mu.Unlock()
	return s.store(ctx, name, data)
}

// ReadBack verifies a chunk that Put has stored.
func (s *Saving) ReadBack(ctx context.Context, c *Chunk) error {
	_, err := s.Get(ctx, c)
	if IsDamage(err) {
		return fault.New(fault.Corrupt, "%s did not return the new chunk %s as it was written",
			s.location, s.shown(c.path())).WithRemedy("check that storage, or specify another location")
	}
	return err
}

// Sent returns the number of compressed bytes that Put has stored.
func (s *Saving) Sent() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sent
}

// Finish completes the backup by storing its manifest, and returns true.
//
// The backup reuses chunks of an earlier backup, its base. If the base has been deleted in the
// meantime, those chunks may be gone. Finish then stores no manifest and returns false, and the
// caller must save all ranges again. That second pass uploads only the chunks that the first pass
// had reused.
func (s *Saving) Finish(ctx context.Context, m *Manifest, now time.Time) (bool, error) {
	if now.Sub(s.began) > gracePeriod {
		return false, fault.New(fault.Deadline,
			"the backup has taken more than a week, so some of its chunks may have been pruned").
			WithRemedy("create a new backup, from a machine with a faster connection to the backup location")
	}
	m.Format, m.Name, m.Complete = m.format(), s.name, len(m.Omitted) == 0
	if m.Salvage != nil && len(m.Salvage.Missing) > 0 {
		m.Complete = false
	}
	text := encode(m)
	file := m.Name + ".json"
	// Write the draft manifest before checking that the base backup still exists. This order makes
	// a concurrent Prune safe (S8). Prune first deletes backups, and then reads drafts and
	// manifests to find the chunks in use. Either Prune sees this draft and keeps its chunks, or
	// Finish sees that the base backup is gone.
	if _, err := s.storePrivate(ctx, drafts+file, text); err != nil {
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
	if err := s.checkUnchanged(ctx); err != nil {
		return false, err
	}
	_, err := s.store(ctx, manifests+file, text)
	if !errors.As(err, new(refusedWrite)) {
		// Even after an error, the manifest may exist or still appear. Another backup may then
		// reuse its chunks, and outlive it. A look at the location could not rule that out.
		clear(s.private)
	}
	if err != nil {
		return false, err
	}
	_ = s.files.remove(ctx, drafts+file) // if this fails, Prune removes the draft manifest later
	return true, nil
}

// Abort deletes the uploads and the draft of a backup that has failed. It does nothing if Finish
// has stored the manifest, or may have. Call it last, when all other calls have returned.
func (s *Saving) Abort(ctx context.Context) error {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	return s.removeAll(ctx, slices.Sorted(maps.Keys(s.private)))
}
