// Package logging writes the log without ever blocking the code that logs. If the output cannot
// keep up, it drops lines and counts them.
package logging

import (
	"bytes"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// maxBufferedBytes limits the total size of the lines that are waiting to be written. Lines that
// are currently being written do not count, so the total memory use can be twice this limit.
const maxBufferedBytes = 1 << 20

// Writer is an asynchronous, non-blocking log writer. It buffers lines, and a background goroutine
// writes them to the output. It is safe for concurrent use.
type Writer struct {
	out     io.Writer
	dropped atomic.Uint64
	wake    chan struct{} // signalled when new lines are buffered, and when the Writer is closed
	ended   chan struct{}

	mu        sync.Mutex
	lines     []byte // complete lines waiting to be written
	lost      uint64 // number of dropped lines that have not been reported to onDropped yet
	onDropped func(lost uint64)
	closed    bool
	stopped   bool // the goroutine has exited, so further lines are dropped
}

// New returns a Writer that writes to out. The caller must close it.
func New(out io.Writer) *Writer {
	w := &Writer{out: out, wake: make(chan struct{}, 1), ended: make(chan struct{})}
	go w.run()
	return w
}

// OnDropped sets the callback f, which reports dropped lines. Once the output accepts writes again,
// the Writer's goroutine passes f the number of lines that were dropped. It is safe for f to write
// to the log.
func (w *Writer) OnDropped(f func(lost uint64)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.onDropped = f
}

// Dropped returns the number of dropped lines.
func (w *Writer) Dropped() uint64 { return w.dropped.Load() }

// Write implements io.Writer. p must consist of complete lines. Write either buffers all of p or
// drops all of it.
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

// Close waits until all lines are written, or until the timeout expires.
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

// drop counts lines that will not be written. The caller must hold mu.
func (w *Writer) drop(lines []byte) {
	n := uint64(max(1, bytes.Count(lines, []byte{'\n'})))
	w.lost += n
	w.dropped.Add(n)
}

func (w *Writer) run() {
	defer close(w.ended)
	var batch []byte
	lastWriteOK := false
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
				onDropped(lost) // the buffer was just emptied, so the callback's own log line fits
			}
			if len(batch) > 0 {
				lastWriteOK = w.write(batch)
			} else if lost == 0 {
				break
			}
		}
	}
}

// write writes lines to the output and reports whether it succeeded. If it fails, for example
// because the reader has closed the pipe, the unwritten lines are dropped.
func (w *Writer) write(lines []byte) bool {
	n, err := w.out.Write(lines)
	if err != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.drop(lines[min(n, len(lines)):])
	}
	return err == nil
}
