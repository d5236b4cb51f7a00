package logging

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// reader is the other end of a log. The test decides whether it reads.
type reader struct {
	mu    sync.Mutex
	got   bytes.Buffer
	stuck chan struct{} // nil, or closed once it takes again
	err   error
}

func (r *reader) Write(p []byte) (int, error) {
	r.mu.Lock()
	stuck, err := r.stuck, r.err
	r.mu.Unlock()
	if stuck != nil {
		<-stuck
	}
	if err != nil {
		return 0, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.got.Write(p)
}

func (r *reader) lines() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return strings.Split(strings.TrimSuffix(r.got.String(), "\n"), "\n")
}

func (r *reader) stick() (goOn func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ch := make(chan struct{})
	r.stuck = ch
	return func() {
		r.mu.Lock()
		r.stuck = nil
		r.mu.Unlock()
		close(ch)
	}
}

func TestEveryLineIsWritten(t *testing.T) {
	var r reader
	w := New(&r)
	for i := range 1000 {
		fmt.Fprintf(w, "line %d\n", i)
	}
	w.Close(time.Minute)
	got := r.lines()
	if len(got) != 1000 || got[0] != "line 0" || got[999] != "line 999" || w.Dropped() != 0 {
		t.Errorf("%d lines, %d dropped", len(got), w.Dropped())
	}
}

// A stalled reader does not block the code that logs. When it resumes, it gets the buffered lines,
// followed by the number of dropped ones.
func TestStuckReaderDropsLinesWithoutBlocking(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r reader
		w := New(&r)
		logger := slog.New(slog.NewTextHandler(w, nil))
		w.OnDropped(func(lost uint64) { logger.Warn("log lines were dropped", "lines", lost) })
		goOn := r.stick()
		const lines = 100_000
		for i := range lines {
			logger.Info("a line", "number", i)
		}
		dropped := w.Dropped()
		if dropped == 0 || dropped > lines-1000 {
			t.Fatalf("%d of %d lines were dropped", dropped, lines)
		}
		goOn()
		synctest.Wait()
		logger.Info("the last line")
		w.Close(time.Minute)
		got := r.lines()
		if n := uint64(len(got)) - 2; n != lines-dropped || w.Dropped() != dropped {
			t.Errorf("%d lines came, %d were dropped", n, w.Dropped())
		}
		if told := fmt.Sprintf("lines=%d", dropped); !strings.HasSuffix(got[len(got)-2], told) ||
			!strings.Contains(got[len(got)-1], "the last line") {
			t.Errorf("the log ends %q", got[len(got)-2:])
		}
	})
}

func TestCloseWaitsUntilTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r reader
		w := New(&r)
		goOn := r.stick()
		fmt.Fprintln(w, "last words")
		start := time.Now()
		w.Close(time.Second)
		if took := time.Since(start); took != time.Second {
			t.Errorf("closed after %v", took)
		}
		goOn()
		synctest.Wait()
		fmt.Fprintln(w, "too late")
		if got := r.lines(); len(got) != 1 || got[0] != "last words" || w.Dropped() != 1 {
			t.Errorf("%q, %d dropped", got, w.Dropped())
		}
	})
}

// If the reader has gone, lines are dropped and counted until a new reader appears.
func TestFailedWritesAreCountedAsDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := reader{err: errors.New("broken pipe")}
		w := New(&r)
		told := uint64(0)
		w.OnDropped(func(lost uint64) { told += lost })
		fmt.Fprint(w, "one\ntwo\n")
		synctest.Wait()
		if w.Dropped() != 2 || told != 0 {
			t.Errorf("%d dropped, %d told", w.Dropped(), told)
		}
		r.mu.Lock()
		r.err = nil
		r.mu.Unlock()
		fmt.Fprintln(w, "three")
		w.Close(time.Second)
		if told != 2 || r.lines()[0] != "three" {
			t.Errorf("%d told, %q", told, r.lines())
		}
	})
}
