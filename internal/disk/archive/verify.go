package archive

import (
	"cmp"
	"context"
	"errors"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// IsDamage reports whether an error of a read means that a file is corrupt or missing, as opposed
// to unreachable.
func IsDamage(err error) bool {
	kind := fault.KindOf(err)
	return kind == fault.Corrupt || kind == fault.NotFound
}

// Verify reads all chunks of the backups, and returns their entries, with Err set in each that it
// could not prove intact. That includes backups that were pruned meanwhile; see IsPruned. It calls
// progress with the size of the records that it has read so far.
func (a *Archive) Verify(ctx context.Context, entries []Entry, progress func(bytes uint64)) ([]Entry, error) {
	v := verification{Archive: a, progress: progress, checked: make(map[string]error)}
	var results []Entry
	for _, e := range entries {
		if e.Err == nil {
			e.Err = a.ExplainPruned(ctx, e.Name, v.check(ctx, e.Name))
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		results = append(results, e)
	}
	return results, nil
}

// ExplainPruned returns the error for a failed read of the named backup. That is err, unless a file
// is missing because the backup has been pruned. A prune deletes the manifest before the chunks.
func (a *Archive) ExplainPruned(ctx context.Context, name string, err error) error {
	if fault.KindOf(err) != fault.NotFound {
		return err
	}
	if _, manifestErr := a.Read(ctx, name); fault.KindOf(manifestErr) != fault.NotFound {
		return err
	}
	return prunedError{fault.New(fault.NotFound, "backup %s was pruned while this command was reading it", name).
		WithRemedy("stop `almanac backup run` and other prunes until the command has ended, and choose another "+
			"backup from `almanac backup list %s`", a.Arguments())}
}

type prunedError struct{ error }

func (e prunedError) Unwrap() error { return e.error }

// IsPruned reports whether err means that a backup was deleted while it was being read.
func IsPruned(err error) bool { return errors.As(err, new(prunedError)) }

type verification struct {
	*Archive
	progress func(bytes uint64)
	bytes    uint64
	checked  map[string]error // the result of reading each chunk, because backups share chunks
}

// check returns the first error among a backup's chunks. It continues after a damaged chunk, so
// that the next backup can replace all of them.
func (v *verification) check(ctx context.Context, name string) error {
	m, err := v.Read(ctx, name)
	if err != nil {
		return err
	}
	var first error
	for c := range m.Chunks() {
		err, known := v.checked[c.path()]
		if !known {
			_, err = v.Get(ctx, c)
			v.checked[c.path()] = err
			v.bytes += uint64(c.Bytes)
			v.progress(v.bytes)
		}
		first = cmp.Or(first, err)
		if err != nil && !IsDamage(err) {
			break
		}
	}
	return first
}
