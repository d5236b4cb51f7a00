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

// Saving is a backup that is being made. What the last backup has already is not stored again. Safe
// for concurrent use until Finish.
type Saving struct {
	*Archive
	name        string
	began       time.Time
	base        string           // the last backup; empty if there is none, or if this one does not build on it any more
	baseCluster string           // the last backup's cluster
	baseRanges  map[uint64]Range // its ranges

	clusters []string // the clusters that had backups in the archive at the start

	mu    sync.Mutex       // guards the rest
	known map[string]Chunk // by their beginnings
	sent  uint64
}

// gracePeriod is how long files stay that no backup needs. One that is being made may name them at its
// end.
const gracePeriod = 7 * 24 * time.Hour

// Begin begins to make a backup.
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
	case fault.Corrupt, fault.Unimplemented, fault.NotFound: // this one has to do without it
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
			if stored[c.path()] != c.Stored { // it would be missing in this backup, too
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

// chunkKey names the place where a chunk begins. A range that was split has the chunks of the
// whole from the next such place on.
func chunkKey(r uint64, from []byte) string {
	if len(from) == 0 {
		return strconv.FormatUint(r, 10)
	}
	return string(from)
}

// Same returns a range as the last backup has it, if nothing was written there since.
func (s *Saving) Same(cluster string, now Range) (r Range, ok bool) {
	r, ok = s.baseRanges[now.ID]
	return r, ok && s.baseCluster == cluster && r.Index == now.Index && r.Term == now.Term
}

// Known returns the chunk that an earlier backup, or an earlier attempt, has from a key of a range
// on. Its sum is nil if there is none.
func (s *Saving) Known(r uint64, from []byte) (c Chunk, sum []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c = s.known[chunkKey(r, from)]
	sum, _ = hex.DecodeString(c.Sum)
	return c, sum
}

// Put stores the records of a range from a key on as a chunk.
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

// Sent returns how many bytes were stored.
func (s *Saving) Sent() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sent
}

// Finish stores the manifest. From then on the backup exists. It does not if the last backup was
// deleted meanwhile, and perhaps chunks with it: then Finish returns false, and the caller saves
// all ranges again. Only what came from the last backup is sent.
func (s *Saving) Finish(ctx context.Context, m *Manifest, now time.Time) (bool, error) {
	if now.Sub(s.began) > gracePeriod {
		return false, fault.New(fault.Deadline,
			"the backup has taken more than a week, and chunks of it may have been pruned").
			WithRemedy("make another one, from a machine that is nearer to the store")
	}
	m.Format, m.Name, m.Complete = Format, s.name, len(m.Omitted) == 0
	text := encode(m)
	file := m.Name + ".json"
	// The draft comes first. Prune deletes backups first, and then looks what the others need: it
	// finds the draft, or the last backup is gone here.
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
	_ = s.files.remove(ctx, drafts+file) // otherwise Prune does it
	return true, nil
}
