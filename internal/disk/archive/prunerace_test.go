package archive

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// memoryFiles is a location in memory.
type memoryFiles struct {
	mu   sync.Mutex
	data map[string][]byte
}

func newMemoryFiles() *memoryFiles { return &memoryFiles{data: make(map[string][]byte)} }

func (m *memoryFiles) write(_ context.Context, name string, data []byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.data[name] = data
	return nil
}

func (m *memoryFiles) read(_ context.Context, name string) ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	data, ok := m.data[name]
	if !ok {
		return nil, fs.ErrNotExist
	}
	return data, nil
}

func (m *memoryFiles) list(_ context.Context, folder string) (all []file, _ error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(m.data)) {
		if strings.HasPrefix(name, folder) {
			all = append(all, file{name, int64(len(m.data[name])), time.Now()})
		}
	}
	return all, nil
}

func (m *memoryFiles) remove(_ context.Context, name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.data, name)
	return nil
}

func (m *memoryFiles) keepsRemoved() bool { return false }

func (m *memoryFiles) sub(string) files { panic("the location is not encrypted") }

// hookedFiles calls a hook before each operation. If the hook fails, so does the operation.
type hookedFiles struct {
	files
	hook func(operation, name string) error
}

func (h hookedFiles) write(ctx context.Context, name string, data []byte) error {
	if err := h.hook("write", name); err != nil {
		return err
	}
	return h.files.write(ctx, name, data)
}

func (h hookedFiles) read(ctx context.Context, name string) ([]byte, error) {
	if err := h.hook("read", name); err != nil {
		return nil, err
	}
	return h.files.read(ctx, name)
}

func (h hookedFiles) list(ctx context.Context, folder string) ([]file, error) {
	if err := h.hook("list", folder); err != nil {
		return nil, err
	}
	return h.files.list(ctx, folder)
}

func (h hookedFiles) remove(ctx context.Context, name string) error {
	if err := h.hook("remove", name); err != nil {
		return err
	}
	return h.files.remove(ctx, name)
}

// using returns the archive of another process, which accesses the location through f.
func (a *Archive) using(f files) *Archive {
	return &Archive{location: a.location, files: f, encoder: a.encoder, decoder: a.decoder}
}

// The chunks pass from one backup to the next, and a second prune deletes each base. Whenever the
// first prune lists the drafts, only a manifest names the chunks, and vice versa.
func TestPruneFindsChunksThatPassBetweenBackups(t *testing.T) {
	for handovers := 1; handovers <= 2; handovers++ {
		a, _ := opened(t)
		a.files = newMemoryFiles()
		saveManifest(t, a, b1, Manifest{Revision: 1}, "abc")
		saveManifest(t, a, b3, Manifest{Revision: 2, Made: time.Now().Add(day)}, "abc")
		// This backup supersedes all that have begun before it, but is never chosen as a base.
		newest := &Manifest{Name: b2, Revision: 10, Complete: true}
		must(t, a.files.write(t.Context(), manifests+b2+".json", encode(newest)))

		var finishing *Manifest // the backup that has only a draft
		finish := func() {
			if finishing != nil {
				must(t, a.files.write(t.Context(), manifests+finishing.Name+".json", encode(finishing)))
				must(t, a.files.remove(t.Context(), drafts+finishing.Name+".json"))
				finishing = nil
			}
		}
		stopAtManifest := func(operation, name string) error {
			if operation == "write" && strings.HasPrefix(name, manifests) {
				return errors.New("the response is late")
			}
			return nil
		}
		holder, successors := b3, []string{b4, b5}[:handovers]
		handOver := func() {
			s, err := a.using(hookedFiles{a.files, stopAtManifest}).Begin(t.Context(), successors[0], time.Now())
			must(t, err)
			finishing = &Manifest{Revision: 3, Ranges: []Range{chunked(t, s, "abc")}}
			if _, err := s.Finish(t.Context(), finishing, time.Now()); err == nil || s.Sent() > 0 {
				t.Fatalf("the backup has sent %d bytes, and ended with %v", s.Sent(), err)
			}
			must(t, a.files.remove(t.Context(), manifests+holder+".json")) // as the second prune does
			holder, successors = successors[0], successors[1:]
		}

		marking := false
		first := a.using(hookedFiles{a.files, func(operation, name string) error {
			switch {
			case operation == "list" && name == drafts:
				marking = true
				finish()
			case operation == "list" && name == manifests && marking && len(successors) > 0:
				handOver()
			}
			return nil
		}})
		_, err := first.Prune(t.Context(), time.Now(), time.Now().Add(8*day))
		must(t, err)
		finish()
		whole(t, a, holder, "abc")
	}
}

func TestPruneFreesChunksAfterAnErrorOrAnInterruption(t *testing.T) {
	for _, failure := range []error{errors.New("access denied"), context.Canceled} {
		a, path := opened(t)
		saveManifest(t, a, b1, Manifest{Revision: 1}, "a")
		saveManifest(t, a, b2, Manifest{Revision: 2}, "b")
		saveManifest(t, a, b3, Manifest{Revision: 3}, "c")
		ctx, interrupt := context.WithCancel(t.Context())
		removals := 0
		failing := a.using(hookedFiles{a.files, func(operation, name string) error {
			if operation != "remove" || !strings.HasPrefix(name, manifests) {
				return nil
			}
			removals++
			if removals == 1 {
				return nil
			}
			if errors.Is(failure, context.Canceled) {
				interrupt()
			}
			return failure
		}})
		pruned, err := failing.Prune(ctx, time.Now().Add(time.Hour), time.Now())
		interrupt()
		if left := chunkFiles(t, path); !errors.Is(err, failure) || len(pruned.Backups) != 1 || len(left) != 2 {
			t.Errorf("the prune has deleted %v, left the chunks %v, and ended with %v", pruned.Backups, left, err)
		}
		whole(t, a, b3, "c")
	}
}
