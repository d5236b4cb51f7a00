package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Pruned is the result of Prune.
type Pruned struct {
	Backups []string // the deleted backups
	Bytes   uint64   // the size of the deleted chunks
	Spared  []Spared
	// Deferred is the size of the unreferenced chunks that may belong to a backup in progress.
	Deferred uint64
	// Versioned is set if the bucket keeps the deleted chunks as noncurrent versions.
	Versioned bool
}

// Spared names an expired backup that Prune kept because no later backup supersedes it.
type Spared struct{ Name, Reason string }

// Prune deletes old backups. A backup is deleted if it was created before cutoff and a later backup
// supersedes it. Prune then deletes the chunks that only those backups needed. Any other
// unreferenced chunk may belong to a backup in progress, and stays until it is a week old (S8).
//
// Prune never deletes files that do not belong to the archive. If the location has no backups,
// Prune deletes nothing.
func (a *Archive) Prune(ctx context.Context, cutoff, now time.Time) (Pruned, error) {
	return a.prune(ctx, now, func(entries []Entry) map[string]bool {
		expired := make(map[string]bool)
		for _, e := range entries {
			expired[e.Name] = e.Manifest.olderThan(cutoff)
		}
		return expired
	})
}

// olderThan reports whether the backup was created before cutoff. A backup has two creation times:
// m.Made comes from the client's clock, and m.Revision from the cluster's clock. Both must be
// before the cutoff. Otherwise one slow clock could make the backup expire early.
func (m *Manifest) olderThan(cutoff time.Time) bool {
	return m.Made.Before(cutoff) && !m.Time().After(cutoff)
}

// expiryRule returns the set of the names of expired backups. It receives all backups, oldest
// first. There is at least one, and all are readable.
type expiryRule func([]Entry) map[string]bool

func (a *Archive) prune(ctx context.Context, now time.Time, rule expiryRule) (done Pruned, err error) {
	p := pruning{
		Archive: a, now: now,
		needed: make(map[string]bool), checked: make(map[string]error),
	}
	obsolete, err := p.choose(ctx, rule)
	if err != nil {
		return done, err
	}
	done.Spared = p.spared
	p.candidates, err = a.ownFiles(ctx, chunks)
	if err != nil {
		return done, err
	}
	// A chunk that a manifest names is no upload of a backup in progress. Such a backup may reuse
	// it, but then protects it with a draft.
	released := make(map[string]bool)
	for _, name := range obsolete {
		if err := a.collectChunks(ctx, file{name: manifests + name + ".json"}, released); err != nil {
			return done, err
		}
	}
	// No later prune could tell the released chunks from uploads, so this one frees them even after
	// an error or an interruption.
	done.Backups, err = a.removeManifests(ctx, obsolete)
	cleanup, cancel := cleanupContext(ctx)
	defer cancel()
	sweepErr := p.sweep(cleanup, released, &done)
	done.Versioned = a.files.keepsRemoved()
	return done, cmp.Or(err, sweepErr)
}

// removeManifests deletes backups until the first error, and returns the names of the deleted ones.
func (a *Archive) removeManifests(ctx context.Context, names []string) (removed []string, err error) {
	for _, name := range names {
		if err := a.files.remove(ctx, manifests+name+".json"); err != nil {
			return removed, err
		}
		removed = append(removed, name)
	}
	return removed, nil
}

// sweep deletes the candidates that no backup needs, if they were released or are old enough.
func (p *pruning) sweep(ctx context.Context, released map[string]bool, done *Pruned) error {
	if err := p.markNeeded(ctx); err != nil {
		return err
	}
	var garbage []string
	for _, f := range p.candidates {
		switch {
		case p.needed[f.name]:
		case released[f.name] || p.now.Sub(f.modTime) > gracePeriod:
			garbage = append(garbage, f.name)
			done.Bytes += uint64(f.bytes)
		default:
			done.Deferred += uint64(f.bytes)
		}
	}
	return p.removeAll(ctx, garbage)
}

type pruning struct {
	*Archive
	now        time.Time
	candidates []file           // files to delete unless a backup refers to them
	needed     map[string]bool  // names of the chunk files that backups refer to
	checked    map[string]error // result of verifying each chunk, by file name
	spared     []Spared
}

// choose returns the backups to delete, the newest first.
func (p *pruning) choose(ctx context.Context, rule expiryRule) (obsolete []string, err error) {
	entries, err := p.Entries(ctx)
	if err != nil {
		return nil, err
	}
	if len(entries) == 0 { // The location may be wrong, or its manifests may be unreachable.
		return nil, p.nothingToPrune(ctx)
	}
	for _, e := range slices.Backward(entries) {
		if e.Err != nil {
			return nil, unreadable(p.shown(manifests+e.Name+".json"), e.Err)
		}
	}
	expired := rule(entries)
	kept := make(map[string][]Entry) // the backups that are kept, by cluster ID, newest first
	for _, e := range slices.Backward(entries) {
		m := e.Manifest
		if expired[e.Name] {
			reason, err := p.reasonToKeep(ctx, e, kept[m.Cluster])
			if err != nil {
				return nil, err
			}
			if reason == "" {
				obsolete = append(obsolete, e.Name)
				continue
			}
			p.spared = append(p.spared, Spared{e.Name, reason})
		}
		kept[m.Cluster] = append(kept[m.Cluster], e)
	}
	return obsolete, nil
}

// nothingToPrune returns the error for a location without backups. Chunks in it may be the uploads
// of a killed first backup, but only an operator can rule out that their manifests were moved.
func (p *pruning) nothingToPrune(ctx context.Context) error {
	leftovers, err := p.ownFiles(ctx, chunks)
	if err != nil {
		return err
	}
	if len(leftovers) == 0 {
		return p.NoBackup()
	}
	return fault.New(fault.NotFound, "there is no backup in %s, but it has chunks, such as those of a killed backup",
		p.location).WithRemedy("if no backup is running, and none is missing from %s, delete the folder %s there",
		p.shown(manifests), p.shown(chunks))
}

// reasonToKeep explains why an expired backup must be kept. It returns "" if a later backup
// supersedes the expired one. It tries the later backups from oldest to newest, because the oldest
// shares the most chunks with the expired one.
func (p *pruning) reasonToKeep(ctx context.Context, old Entry, later []Entry) (reason string, err error) {
	reason = "it is the latest backup of cluster " + old.Manifest.Cluster
	for _, e := range slices.Backward(later) {
		if e.Manifest.Salvage != nil {
			reason = fmt.Sprintf("the later backup %s is salvaged, so it may lack data", e.Name)
			continue
		}
		if o := omittedOwner(e.Manifest, old.Manifest); o != nil {
			reason = fmt.Sprintf("the later backup %s does not contain %s", e.Name, o)
			continue
		}
		switch err := p.checkNewChunks(ctx, e.Name, old.Name); fault.KindOf(err) {
		case 0:
			return "", nil
		case fault.Corrupt, fault.NotFound:
			reason = fmt.Sprintf("the later backup %s is not intact: %v; run `almanac backup verify`", e.Name, err)
		default:
			return "", err
		}
	}
	return reason, nil
}

// omittedOwner returns a keyspace or topic that the later backup excludes but the old backup does
// not exclude. It returns nil if there is none.
//
// Manifests from older releases do not list their exclusions. With such a manifest, omittedOwner
// treats everything that is missing from the later backup as excluded, even if it was in fact
// deleted.
func omittedOwner(later, old *Manifest) *Owner {
	if old.Complete && len(later.Omitted) > 0 {
		return &later.Omitted[0]
	}
	for i := range old.Owners {
		o := &old.Owners[i]
		same := func(other Owner) bool { return other.Keyspace == o.Keyspace && other.Topic == o.Topic }
		if slices.ContainsFunc(later.Omitted, same) ||
			!later.OmissionsKnown() && !slices.ContainsFunc(later.Owners, same) {
			return o
		}
	}
	return nil
}

// checkNewChunks verifies the chunks that the newer of two backups does not share with the older
// one. It skips shared chunks: if one of those is corrupt, both backups are broken, so keeping the
// older backup would not help.
func (p *pruning) checkNewChunks(ctx context.Context, later, old string) error {
	m, err := p.Read(ctx, old)
	if fault.KindOf(err) == fault.NotFound { // A concurrent prune has deleted it.
		return nil
	}
	if err != nil {
		return err
	}
	shared := make(map[string]bool)
	for c := range m.Chunks() {
		shared[c.path()] = true
	}
	if m, err = p.Read(ctx, later); err != nil {
		return err
	}
	for c := range m.Chunks() {
		if shared[c.path()] {
			continue
		}
		err, known := p.checked[c.path()]
		if !known {
			_, err = p.Get(ctx, c)
			p.checked[c.path()] = err
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// maxRenamedManifest is the size of the largest file that Prune considers as a renamed manifest.
// Prune reads unrecognized JSON files in the manifest folder, because a user might have renamed a
// manifest.
const maxRenamedManifest = 256 << 20

// markNeeded adds the chunks of all remaining backups to p.needed. This includes backups that were
// created during the prune, because they might reuse chunks of a backup that was just deleted. See
// Saving.Finish.
//
// One pass over the location is not enough if another prune runs too. A backup can store its draft
// after the listing of the drafts, and the other prune can delete its base before the listing of
// the manifests. The second pass can miss the backup in the same way, if a successor has already
// taken over its chunks. To delete that successor, however, a prune needs a still later backup,
// which the third pass finds. markNeeded therefore ends only after two passes without a new file.
func (p *pruning) markNeeded(ctx context.Context) error {
	seen := make(map[string]bool)
	for quietPasses := 0; quietPasses < 2; {
		before := len(seen)
		if err := p.markUnseen(ctx, seen); err != nil {
			return err
		}
		if len(seen) > before {
			quietPasses = 0
		} else {
			quietPasses++
		}
	}
	return nil
}

// markUnseen is one pass of markNeeded. It reads the files that are not in `seen`, and adds them.
func (p *pruning) markUnseen(ctx context.Context, seen map[string]bool) error {
	// Read the draft manifests before the final manifests. In the opposite order, a backup that
	// finishes between the two listings would be missed.
	for _, folder := range []string{drafts, manifests} {
		files, err := p.files.list(ctx, folder)
		if err != nil {
			return err
		}
		for _, f := range files {
			if seen[f.name] {
				continue
			}
			seen[f.name] = true
			switch {
			// A draft manifest this old belongs to an abandoned backup.
			case f.isOwn() && folder == drafts && p.now.Sub(f.modTime) > gracePeriod:
				p.candidates = append(p.candidates, f)
			case f.isOwn():
				if err := p.collectChunks(ctx, f, p.needed); err != nil {
					return unreadable(p.shown(f.name), err)
				}
			case path.Dir(f.name)+"/" == manifests && path.Ext(f.name) == ".json" && f.bytes <= maxRenamedManifest:
				// This file may be a manifest that a user has renamed. Such a backup can still be
				// restored, so keep its chunks.
				err := p.collectChunks(ctx, f, p.needed)
				if kind := fault.KindOf(err); err != nil && kind != fault.Corrupt && kind != fault.PermissionDenied {
					return err
				}
			}
		}
	}
	return nil
}

// collectChunks adds the names of a manifest's chunk files to a set. It ignores a missing manifest.
func (a *Archive) collectChunks(ctx context.Context, manifest file, set map[string]bool) error {
	text, err := a.load(ctx, manifest.name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	m, err := decode(backupName(manifest), text)
	if err != nil {
		return err
	}
	for c := range m.Chunks() {
		set[c.path()] = true
	}
	return nil
}

// unreadable returns the error for a manifest that Prune cannot read. Prune must stop in that case,
// because it cannot determine which chunks are in use.
func unreadable(name string, err error) error {
	if fault.KindOf(err) != fault.Corrupt {
		return err
	}
	return fault.Wrap(fault.Corrupt, err,
		"cannot prune: a backup's manifest is corrupt, so there is no way to tell which chunks that backup needs").
		WithRemedy("delete %s from the backup location, and retry", name)
}
