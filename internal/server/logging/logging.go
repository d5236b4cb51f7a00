// Package logging writes the log without ever blocking the code that logs. If nobody reads the
// log, it drops lines and counts them.
package logging

import (
	"bytes"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// maxBufferedBytes limits the lines that wait to be written. The lines that are being written can
// take as much again.
const maxBufferedBytes = 1 << 20

// Writer accepts lines without blocking. One goroutine writes them. It is safe for concurrent
// use.
type Writer struct {
	out     io.Writer
	dropped atomic.Uint64
	wake    chan struct{} // has a token if lines wait or closed is set
	ended   chan struct{}

	mu        sync.Mutex
	lines     []byte // complete lines that wait
	lost      uint64 // number of dropped lines that the log does not mention yet
	onDropped func(lost uint64)
	closed    bool
	stopped   bool // the goroutine accepts no more lines
}

// New returns a Writer that writes to out. Close it.
func New(out io.Writer) *Writer {
	w := &Writer{out: out, wake: make(chan struct{}, 1), ended: make(chan struct{})}
	go w.run()
	return w
}

// Tell sets a function that the Writer's goroutine calls when it can write again after it
// dropped lines. f may log.
func (w *Writer) Tell(f func(lost uint64)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.onDropped = f
}

// Dropped returns the number of dropped lines.
func (w *Writer) Dropped() uint64 { return w.dropped.Load() }

// Write implements io.Writer. p must consist of complete lines. Write keeps all of p or drops
// it.
func (w *Writer) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stopped || len(w.lines)+len(p) > maxBufferedBytes {
		w.drop(p)
		return len(p), nil
	}
	w.lines = append(w.lines, p...)
	w.notify()
	return len(p), nil
}

// Close waits until all lines are written, but not longer than patience.
func (w *Writer) Close(timeout time.Duration) {
	w.mu.Lock()
	w.closed = true
	w.mu.Unlock()
	w.notify()
	select {
	case <-w.ended:
	case <-time.After(timeout):
	}
}

func (w *Writer) notify() {
	select {
	case w.wake <- struct{}{}:
	default:
	}
}

// drop counts lines that will not be written. mu is held.
func (w *Writer) drop(lines []byte) {
	n := uint64(max(1, bytes.Count(lines, []byte{'\n'})))
	w.lost += n
	w.dropped.Add(n)
}

func (w *Writer) run() {
	defer close(w.ended)
	var batch []byte
	lastWriteOK := false // the last write succeeded
	for range w.wake {
		for {
			var lost uint64
			w.mu.Lock()
			batch, w.lines = w.lines, batch[:0]
			if lastWriteOK && w.onDropped != nil {
				lost, w.lost = w.lost, 0
			}
			onDropped := w.onDropped
			w.stopped = w.closed && len(batch) == 0 && lost == 0
			stopped := w.stopped
			w.mu.Unlock()
			if stopped {
				return
			}
			if lost > 0 {
				onDropped(lost) // there is room, because no lines wait
			}
			if len(batch) > 0 {
				lastWriteOK = w.write(batch)
			} else if lost == 0 {
				break
			}
		}
	}
}

// write writes lines. If that fails, for example because nobody reads any more, it drops them.
func (w *Writer) write(lines []byte) bool {
	n, err := w.out.Write(lines)
	if err != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.drop(lines[min(n, len(lines)):])
	}
	return err == nil
}
