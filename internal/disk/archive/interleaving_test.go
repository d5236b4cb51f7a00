package archive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// interleaving runs processes at one location, one operation on files at a time. A seed decides the
// order of the operations and their faults.
type interleaving struct {
	*Archive // accesses the location directly
	t        *testing.T
	random   *rand.Rand
	clock    uint16   // numbers the names and the revisions of backups
	late     []func() // writes that take effect after they have failed
	trace    []string

	mu      sync.Mutex
	waiting map[string]chan struct{} // the pending operations, by "PROCESS OPERATION FILE"
}

// start runs a process, whose operations wait for their turn.
func (w *interleaving) start(name string, process func(*Archive)) {
	awaitTurn := func(operation, file string) error {
		turn := make(chan struct{})
		w.mu.Lock()
		w.waiting[name+" "+operation+" "+file] = turn
		w.mu.Unlock()
		<-turn
		return nil
	}
	go process(w.using(hookedFiles{faultyWrites{w.files, w}, awaitTurn}))
	synctest.Wait()
}

var errInjected = errors.New("injected failure")

// faultyWrites fails some writes, with each possible outcome.
type faultyWrites struct {
	files
	w *interleaving
}

func (f faultyWrites) write(ctx context.Context, name string, data []byte) error {
	write := func() { _ = f.files.write(ctx, name, data) }
	switch f.w.random.IntN(30) {
	case 0:
		return refusedWrite{errInjected}
	case 1:
		write()
		return errInjected
	case 2:
		f.w.late = append(f.w.late, write)
		return errInjected
	}
	write()
	return nil
}

// riskyStep matches the steps after which a backup might lack a chunk.
var riskyStep = regexp.MustCompile("late write|write " + manifests + "|remove " + chunks)

// run continues until all processes have ended. It returns the first violation of S8.
func (w *interleaving) run() (violation error) {
	process := ""
	for len(w.waiting) > 0 || len(w.late) > 0 {
		pending := slices.Sorted(maps.Keys(w.waiting))
		if len(w.late) > 0 && (len(pending) == 0 || w.random.IntN(20) == 0) {
			w.late[0]()
			w.late = w.late[1:]
			w.trace = append(w.trace, "a late write")
		} else {
			// Most races need one process to stand still while others take many steps.
			i := slices.IndexFunc(pending, func(p string) bool { return strings.HasPrefix(p, process+" ") })
			if i < 0 || w.random.IntN(6) == 0 {
				i = w.random.IntN(len(pending))
			}
			process, _, _ = strings.Cut(pending[i], " ")
			w.trace = append(w.trace, pending[i])
			turn := w.waiting[pending[i]]
			delete(w.waiting, pending[i])
			close(turn)
			synctest.Wait()
		}
		if violation == nil && riskyStep.MatchString(w.trace[len(w.trace)-1]) {
			violation = w.checkBackups()
		}
	}
	return violation
}

// checkBackups fails if a backup lacks a chunk.
func (w *interleaving) checkBackups() error {
	names, err := w.List(w.t.Context())
	if err != nil {
		return err
	}
	for _, name := range names {
		m, err := w.Read(w.t.Context(), name)
		if err != nil {
			return err
		}
		for c := range m.Chunks() {
			if _, err := w.files.read(w.t.Context(), c.path()); err != nil {
				return fmt.Errorf("backup %s lacks %s after:\n%s", name, c.path(), strings.Join(w.trace, "\n"))
			}
		}
	}
	return nil
}

// backUp takes a backup of two chunks, each of which often equals that of its base.
func (w *interleaving) backUp(a *Archive) error {
	ctx := w.t.Context()
	w.clock++
	s, err := a.Begin(ctx, nthName(w.clock), time.Now())
	if err != nil {
		return err
	}
	defer func() { _ = s.Abort(ctx) }()
	w.clock++
	m := &Manifest{Revision: uint64(w.clock)}
	contents := [][]byte{{byte(w.random.IntN(2))}, {byte(w.random.IntN(2))}}
	for finished := false; !finished; {
		m.Ranges = []Range{{ID: 7}}
		for i, records := range contents {
			from := []byte{byte(i)}
			c, sum := s.KnownChunk(7, from)
			if !bytes.Equal(sum, sumOf(records)) {
				if c, err = s.Put(ctx, 7, from, records); err != nil {
					return err
				}
			}
			m.Ranges[0].Chunks = append(m.Ranges[0].Chunks, c)
		}
		if finished, err = s.Finish(ctx, m, time.Now()); err != nil {
			return err
		}
	}
	return nil
}

// S8: whatever the order of backups, aborts and prunes, every manifest has its chunks at all times.
func TestArchiveKeepsNeededChunksInAnyInterleaving(t *testing.T) {
	seeds := tier.Size(t, 200, 3000)
	synctest.Test(t, func(t *testing.T) {
		a, _ := opened(t)
		var freed uint64
		for seed := range uint64(seeds) {
			w := &interleaving{
				Archive: a.using(newMemoryFiles()), t: t, random: rand.New(rand.NewPCG(seed, 0)),
				waiting: make(map[string]chan struct{}),
			}
			must(t, w.backUp(w.Archive))
			for i := range 2 {
				w.start(fmt.Sprint("backup", i), func(a *Archive) {
					for range 4 {
						if err := w.backUp(a); err != nil && !errors.Is(err, errInjected) {
							t.Errorf("seed %d: %v", seed, err)
						}
					}
				})
				w.start(fmt.Sprint("prune", i), func(a *Archive) {
					for range 3 {
						done, err := a.Prune(t.Context(), time.Now(), time.Now())
						if err != nil {
							t.Errorf("seed %d: %v", seed, err)
						}
						freed += done.Bytes
					}
				})
			}
			if err := w.run(); err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
		}
		if freed == 0 {
			t.Error("no prune has deleted a chunk")
		}
	})
}
