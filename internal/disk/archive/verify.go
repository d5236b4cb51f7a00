package archive

import (
	"cmp"
	"context"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// IsDamage reports whether an error of a read means that a file is corrupt or missing, as opposed
// to unreachable.
func IsDamage(err error) bool {
	kind := fault.KindOf(err)
	return kind == fault.Corrupt || kind == fault.NotFound
}

// Verify reads all chunks of the backups, and returns their entries, with Err set in each that it
// could not prove intact. It omits backups that a concurrent prune has deleted. It calls progress
// with the size of the records that it has read so far.
func (a *Archive) Verify(ctx context.Context, entries []Entry, progress func(bytes uint64)) ([]Entry, error) {
	v := verification{Archive: a, progress: progress, checked: make(map[string]error)}
	var results []Entry
	for _, e := range entries {
		if e.Err == nil {
			e.Err = v.check(ctx, e.Name)
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if fault.KindOf(e.Err) == fault.NotFound && a.isDeleted(ctx, e.Name) {
			continue
		}
		results = append(results, e)
	}
	return results, nil
}

func (a *Archive) isDeleted(ctx context.Context, name string) bool {
	_, err := a.Read(ctx, name)
	return fault.KindOf(err) == fault.NotFound
}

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
