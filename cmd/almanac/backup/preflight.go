package backup

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// check verifies that the whole restore can succeed, before any data is changed. In a dry run, it
// also reads all chunks.
func (w *restoreRun) check(ctx context.Context, dry bool) error {
	request := w.step(w.all()...)
	if request.Check = true; w.users {
		request.Users, request.Roles = w.backup.Users, w.backup.Roles
	}
	checked, err := w.do(ctx, request)
	if err != nil {
		return err
	}
	for i := range min(len(checked), len(w.targets)) {
		t := &w.targets[i]
		t.Note, t.Complete, t.ErasesUntil = checked[i].GetNote(), checked[i].GetComplete(), checked[i].GetErasesUntil()
	}
	if err := w.checkChunks(ctx, dry); err != nil {
		return err
	}
	return w.checkGuards(ctx)
}

// checkChunks verifies that all chunks needed for the restore exist. If `read` is true, it also
// reads them to verify their integrity.
func (w *restoreRun) checkChunks(ctx context.Context, read bool) error {
	var needed []*archive.Chunk
	for _, t := range w.targets {
		for _, r := range t.parts {
			for i := 0; i < len(r.Chunks) && !t.Complete; i++ {
				needed = append(needed, &r.Chunks[i])
			}
		}
	}
	if err := w.from.CheckChunks(ctx, needed); err != nil || !read {
		return err
	}
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(maxConcurrency)
	for _, c := range needed {
		reads.Go(func() error {
			_, err := w.from.Get(ctx, c)
			return err
		})
	}
	return reads.Wait()
}

// confirmErasure warns if the restore would erase existing versions of keys that the backup does
// not contain. On a terminal, it also asks the user to confirm.
func (w *restoreRun) confirmErasure(skipPrompt bool) error {
	for _, t := range w.targets {
		if t.ErasesUntil == 0 {
			continue
		}
		last := time.UnixMilli(base.Timestamp(t.ErasesUntil).Millis()).UTC().Format(time.RFC3339)
		w.warn(
			"the restore erases the history and leases of keyspace %q, including changes that are not in the "+
				"backup (the latest was at %s); to keep that history, restore under another name with "+
				"--keyspace %s=NAME", t.Name, last, fault.ShellQuote(t.Name))
		return w.app.Confirm(skipPrompt, false, "erasing this history")
	}
	return nil
}

// warnOmitted warns about each keyspace and topic that was excluded from the backup.
func (w *restoreRun) warnOmitted() {
	for i := range w.backup.Omitted {
		o := &w.backup.Omitted[i]
		w.warn("%q was excluded from backup %s, so it is not restored", o.Keyspace+o.Topic, w.backup.Name)
	}
}

func (w *restoreRun) warn(format string, args ...any) {
	fmt.Fprintf(w.app.Err, "warning: %s\n", fmt.Sprintf(format, args...))
}
