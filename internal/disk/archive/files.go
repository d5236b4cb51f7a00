package archive

import (
	"context"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
)

// files is the storage backend of an archive. File names are relative paths, separated by slashes.
type files interface {
	// write stores a file durably and atomically. After any error but a refusedWrite, the file may
	// have been stored, or may still appear.
	write(ctx context.Context, name string, data []byte) error
	// read fails with fs.ErrNotExist if there is no such file.
	read(ctx context.Context, name string) ([]byte, error)
	// list returns the files in a folder. The folder's name must end with a slash. The result
	// includes all of the archive's files in that folder, and may also include unrelated files.
	list(ctx context.Context, folder string) ([]file, error)
	// remove removes a file. It is not an error if the file does not exist.
	remove(ctx context.Context, name string) error
	// keepsRemoved reports whether remove has found that removed files still take up space.
	keepsRemoved() bool
	// sub returns the backend of a subfolder, whose name must end with a slash.
	sub(folder string) files
}

// refusedWrite is the error of a write that has certainly stored nothing, for lack of space.
type refusedWrite struct{ error }

func (e refusedWrite) Unwrap() error { return e.error }

const noSpaceRemedy = "add space, or delete old backups: almanac backup prune LOCATION --keep DURATION"

type file struct {
	name    string // including the folder
	bytes   int64
	modTime time.Time
}

// namePattern matches the backup names that the function Name generates.
const namePattern = `\d{8}-\d{6}-\d{3}-[0-9a-f]{4}`

var (
	// ownFile matches the name of every file that an archive writes. The backup location might also
	// contain unrelated files.
	ownFile = regexp.MustCompile(`^((` + manifests + `|` + drafts + `)` + namePattern + `\.json|` +
		chunks + `(` + namePattern + `/[0-9a-f]{64}\.zst|\.new-\d+))$`)
	// chunkFolder matches the name of a chunk folder. Each such folder holds the chunks that one
	// backup has uploaded.
	chunkFolder = regexp.MustCompile(`^` + chunks + namePattern + `$`)
)

func (f file) isOwn() bool { return ownFile.MatchString(f.name) }

// ownFiles lists the files in a folder, omitting files whose names do not match the archive's
// naming scheme.
func (a *Archive) ownFiles(ctx context.Context, folder string) ([]file, error) {
	all, err := a.files.list(ctx, folder)
	return slices.DeleteFunc(all, func(f file) bool { return !f.isOwn() }), err
}

// cleanupTimeout is how long a stopped command may continue to delete files. Supervisors typically
// kill a process 30 s after they have asked it to stop.
const cleanupTimeout = 10 * time.Second

// cleanupContext returns a context that ends cleanupTimeout after ctx. It is for deleting the files
// that would otherwise stay for a week.
func cleanupContext(ctx context.Context) (context.Context, context.CancelFunc) {
	cleanup, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(cleanupTimeout, cancel) })
	return cleanup, func() {
		stop()
		cancel()
	}
}

// maxRemovals is the maximum number of files that are removed concurrently.
const maxRemovals = 8

// removeAll removes files in no particular order. It stops at the first error.
func (a *Archive) removeAll(ctx context.Context, names []string) error {
	removals, ctx := errgroup.WithContext(ctx)
	removals.SetLimit(maxRemovals)
	for _, name := range names {
		removals.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			return a.files.remove(ctx, name)
		})
	}
	return removals.Wait()
}

// backupName returns the name of a backup, given its manifest file or its draft manifest file.
func backupName(f file) string { return strings.TrimSuffix(path.Base(f.name), ".json") }
