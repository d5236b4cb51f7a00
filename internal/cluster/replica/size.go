package replica

import (
	"errors"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Size says how much data a range has.
type Size struct {
	Bytes uint64 // estimate of the disk space that it uses on this node
	// Live is the bytes of its keys and their newest values, or of its events; 0 while they are
	// unknown.
	Live uint64
	// Until is when the size may differ, even if the replica looks the same.
	Until clock.Mono
}

// size is an estimate that lasts for a while.
type size struct {
	bytes, live uint64
	spanEpoch   uint64
	applied     uint64
	at          clock.Mono
	ttl         time.Duration // unless something else is applied
}

const (
	// minSizeTTL is how long an estimate lasts while the range changes. An engine takes some
	// microseconds for each one.
	minSizeTTL = 10 * time.Second
	// maxSizeTTL is how long it lasts if nothing was written for long. What an engine does by
	// itself changes sizes, too.
	maxSizeTTL = 5 * time.Minute
)

// until returns when the engine is to be asked again.
func (s *size) until(applied uint64) clock.Mono {
	if applied != s.applied {
		return s.at.Add(minSizeTTL)
	}
	return s.at.Add(s.ttl)
}

// Size returns the size of the range. It may be a little old. Any goroutine may call it.
func (r *Replica) Size(now clock.Mono) Size {
	v := r.Visible()
	d, applied := v.Descriptor, v.Applied.Index
	s := r.size.Load()
	if s == nil || s.spanEpoch != d.SpanEpoch || now >= s.until(applied) {
		ttl := minSizeTTL
		if s != nil && s.applied == applied {
			ttl = min(2*s.ttl, maxSizeTTL)
		}
		s = &size{spanEpoch: d.SpanEpoch, applied: applied, at: now, ttl: ttl}
		s.bytes, _ = diskUsage(r.opts.Engine, d.Span)
		if d.Topic != 0 {
			s.live, _ = timeline.LiveBytes(r.opts.Engine, d.Span)
		}
		r.size.Store(s)
	}
	live := s.live
	if d.Topic == 0 {
		live = v.Live
	}
	return Size{Bytes: s.bytes, Live: live, Until: s.until(applied)}
}

// minReliableEstimate is an estimate that may come from neighbours alone: an engine counts whole blocks of its
// files.
const minReliableEstimate = 1 << 20

// diskUsage estimates how many bytes the data of a span uses on disk.
func diskUsage(e engine.Engine, span base.Span) (uint64, error) {
	total := uint64(0)
	for _, f := range keys.SpanFamilies {
		lower, upper := keys.FamilySpan(f, span)
		n, err := e.DiskUsage(lower, upper)
		if err == nil && n > 0 && n < minReliableEstimate {
			var some bool
			if some, err = hasKeys(e, lower, upper); !some {
				n = 0
			}
		}
		if err != nil {
			return total, err
		}
		total += n
	}
	return total, nil
}

func hasKeys(e engine.Engine, lower, upper []byte) (bool, error) {
	it, err := e.NewIter(lower, upper)
	if err != nil {
		return false, err
	}
	some := it.First()
	return some, errors.Join(it.Error(), it.Close())
}
