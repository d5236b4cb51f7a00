package scrub

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// disk has files that each take a regular scrub one minute.
type disk struct {
	engine.KV
	files int

	mu       sync.Mutex
	corrupt  uint64
	verified []uint64
	saved    string
}

func (d *disk) Files() (files []engine.File, err error) {
	for n := range uint64(d.files) {
		files = append(files, engine.File{Number: n + 1, Bytes: 60 * bytesPerSecond})
	}
	return files, nil
}

func (d *disk) Verify(f engine.File) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.verified = append(d.verified, f.Number); f.Number == d.corrupt {
		return fault.New(fault.Corrupt, "the file is corrupt")
	}
	return nil
}

// start runs a scrubber as a new process would.
func (d *disk) start(t *testing.T) (s *Scrubber, stop func()) {
	s = New(Options{
		Log: &disk{}, State: d, Saved: d.saved, Logger: slog.New(slog.DiscardHandler),
		Mend: func() error { return nil },
		Save: func(text string) error { d.saved = text; return nil },
	})
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { s.Run(ctx) })
	return s, func() { cancel(); running.Wait() }
}

// want waits, and checks which files have been verified since the last call.
func (d *disk) want(t *testing.T, after time.Duration, files ...uint64) {
	t.Helper()
	<-time.After(after)
	synctest.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Equal(d.verified, files) {
		t.Errorf("verified %v, want %v", d.verified, files)
	}
	d.verified = nil
}

func TestScrubIsPacedResumesAndRepeatsWeekly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, began := &disk{files: 4}, time.Now()
		_, stop := d.start(t)
		d.want(t, 90*time.Second, 1, 2)
		stop()
		s, stop := d.start(t)
		d.want(t, time.Hour, 3, 4)
		if s.LastScrub() != began.Unix() {
			t.Errorf("the last scrub began at %d, want %d", s.LastScrub(), began.Unix())
		}
		stop()
		_, stop = d.start(t)
		defer stop()
		d.want(t, Interval-2*time.Hour)
		d.want(t, 2*time.Hour, 1, 2, 3, 4)
	})
}

func TestRequestVerifiesEverythingAfresh(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := &disk{files: 3, saved: "garbage"}
		s, stop := d.start(t)
		defer stop()
		d.want(t, 90*time.Second, 1, 2)
		for id := range uint64(2) {
			if s.Request(id).Done {
				t.Error("an earlier scrub answers a new request")
			}
			d.want(t, 0, 1, 2, 3)
			if p := s.Request(id); !p.Done || p.Bytes != 180*bytesPerSecond {
				t.Errorf("progress %+v", p)
			}
			d.want(t, time.Second)
		}
		d.mu.Lock()
		d.corrupt = 2
		d.mu.Unlock()
		s.Request(7)
		if d.want(t, time.Second, 1, 2); s.Request(7).Done {
			t.Error("a scrub that found corruption is done")
		}
	})
}
