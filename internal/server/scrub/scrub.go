// Package scrub verifies the checksums of a node's files in the background, so that corruption is
// found while the other copies are still intact. A store reports what it finds to its own listener,
// as it would during a read.
package scrub

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/disk/engine"
)

const (
	// Interval is the time between the starts of two regular scrubs.
	Interval = 7 * 24 * time.Hour
	// bytesPerSecond is the rate of a regular scrub, which covers 4.6 TiB in an Interval.
	bytesPerSecond = 8 << 20
	// checkInterval is how often the scrubber saves its position, or checks whether a scrub is due.
	checkInterval = time.Minute
	// freshFor is how long a scrub that was requested still answers the same request.
	freshFor = time.Hour
)

// Options configure a Scrubber.
type Options struct {
	Log, State engine.KV
	// Mend rewrites the small files outside the stores if they are corrupt.
	Mend   func() error
	Saved  string             // what Save last received, in any earlier process
	Save   func(string) error // must be atomic
	Logger *slog.Logger
}

// position is what the scrubber saves. The times are Unix times in seconds, or 0.
type position struct {
	completed int64  // when the last complete scrub began
	began     int64  // when the unfinished scrub began
	next      uint64 // number of the first file of the state store that it has not verified
}

const positionFormat = "completed %d, began %d, next file %d\n"

// Progress is the state of a requested scrub.
type Progress struct {
	Done         bool
	Bytes, Total uint64 // both are 0 until it begins
}

// Scrubber runs the scrubs of a node. It is safe for concurrent use.
type Scrubber struct {
	opts Options
	wake chan struct{}

	mu sync.Mutex
	at position // only Run changes it
	// Requested scrubs are numbered from 1. A request waits for the first one that begins after it.
	requests             map[uint64]int
	wanted, begun, ended int
	endedAt              time.Time
	progress             Progress
}

// New returns a Scrubber, which is idle until Run is called.
func New(o Options) *Scrubber {
	s := &Scrubber{opts: o, wake: make(chan struct{}, 1), requests: make(map[uint64]int)}
	if _, err := fmt.Sscanf(o.Saved, positionFormat, &s.at.completed, &s.at.began, &s.at.next); err != nil {
		s.at = position{} // which makes a scrub due
	}
	return s
}

// LastScrub returns the Unix time at which the last complete scrub began, or 0.
func (s *Scrubber) LastScrub() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.at.completed
}

// Request starts a scrub at full speed, and returns its progress. The caller polls by repeating the
// call with the same ID.
func (s *Scrubber) Request(id uint64) Progress {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended == s.wanted && time.Since(s.endedAt) > freshFor {
		clear(s.requests)
	}
	if s.requests[id] == 0 {
		s.wanted = s.begun + 1
		s.requests[id] = s.wanted
		select {
		case s.wake <- struct{}{}:
		default:
		}
	}
	switch n := s.requests[id]; {
	case n <= s.ended:
		return Progress{Done: true, Bytes: s.progress.Total, Total: s.progress.Total}
	case n == s.begun:
		return s.progress
	}
	return Progress{}
}

// Run scrubs whenever a scrub is due or requested, until ctx is done.
func (s *Scrubber) Run(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-s.wake: // begin sees the request
		default:
		}
		if requested, ok := s.begin(); ok {
			err := s.scrub(ctx, requested)
			s.save()
			if err == nil {
				continue
			}
			s.opts.Logger.Warn("cannot verify the node's files", "err", err)
		}
		s.pause(ctx, checkInterval)
	}
}

// begin starts or resumes a scrub if there is a reason for one.
func (s *Scrubber) begin() (requested, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now().Unix()
	// A time in the future comes from a wrong clock or a corrupt file.
	due := now-s.at.completed >= int64(Interval/time.Second) || s.at.completed > now
	if requested = s.ended < s.wanted; requested {
		s.begun, s.progress = s.wanted, Progress{}
	}
	if requested || due && s.at.began == 0 {
		s.at.began, s.at.next = now, 0
	}
	return requested, s.at.began != 0
}

// scrub verifies the files that exist now. A later file needs no check, because it is either new,
// or the output of a compaction that has checked its input. A regular scrub yields to a request.
func (s *Scrubber) scrub(ctx context.Context, requested bool) error {
	if err := s.opts.Mend(); err != nil {
		return err
	}
	segments, err := s.opts.Log.Files()
	if err != nil {
		return err
	}
	tables, err := s.opts.State.Files()
	if err != nil {
		return err
	}
	tables = slices.DeleteFunc(tables, func(f engine.File) bool { return f.Number < s.at.next })
	files, saved := slices.Concat(segments, tables), time.Now()
	s.update(func() {
		for i := 0; requested && i < len(files); i++ {
			s.progress.Total += files[i].Bytes
		}
	})
	for i, f := range files {
		store, next := s.opts.Log, s.at.next
		if i >= len(segments) {
			store, next = s.opts.State, f.Number+1
		}
		if err := store.Verify(f); err != nil || ctx.Err() != nil {
			return err
		}
		s.update(func() { s.at.next, s.progress.Bytes = next, s.progress.Bytes+f.Bytes })
		if time.Since(saved) >= checkInterval {
			s.save()
			saved = time.Now()
		}
		if !requested && !s.pause(ctx, time.Duration(f.Bytes)*time.Second/bytesPerSecond) {
			return nil
		}
	}
	s.update(func() {
		if s.at = (position{completed: s.at.began}); requested {
			s.ended, s.endedAt = s.begun, time.Now()
		}
	})
	return nil
}

func (s *Scrubber) update(change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
}

// pause waits for the duration d. It returns false early if a request arrives or ctx is done.
func (s *Scrubber) pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-s.wake:
	case <-ctx.Done():
	}
	return false
}

func (s *Scrubber) save() {
	if err := s.opts.Save(fmt.Sprintf(positionFormat, s.at.completed, s.at.began, s.at.next)); err != nil {
		s.opts.Logger.Warn("cannot save the position of the scrubber", "err", err)
	}
}
