package store

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// flusher flushes the state store in the background.
type flusher struct {
	opts     *Options
	flushing sync.Mutex // held during a flush and its callback
	closed   bool
}

// flush makes all applied state durable, and then calls done, unless the store is closed first. If
// the disk is full, it retries every second.
func (f *flusher) flush(done func()) {
	f.opts.After(0, func() {
		f.flushing.Lock()
		defer f.flushing.Unlock()
		if f.closed {
			return
		}
		switch err := f.opts.Engine.Flush(); {
		case fault.KindOf(err) == fault.DiskFull:
			f.opts.After(time.Second, func() { f.flush(done) })
		case err != nil:
			f.opts.Fatal(err)
		default:
			done()
		}
	})
}

// close waits for any flush in progress and prevents further ones.
func (f *flusher) close() {
	f.flushing.Lock()
	defer f.flushing.Unlock()
	f.closed = true
}
