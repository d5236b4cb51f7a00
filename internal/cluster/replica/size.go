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

// Size describes how much data a range has.
type Size struct {
	Bytes uint64 // estimated disk usage on this node
	// Live is the size of the range's current data in bytes, or 0 while unknown. For a keyspace, it
	// counts the keys and their newest values. For a topic, it counts the events.
	Live uint64
	// Until is when the estimate expires. After that time, the estimate can change even if
	// Replica.Visible has not changed.
	Until clock.Mono
}

// size is a cached size estimate.
type size struct {
	bytes, live uint64
	spanEpoch   uint64
	applied     uint64
	families    []keys.Family // those that hold data
	at          clock.Mono
	ttl         time.Duration // how long the estimate is valid if no further entry is applied
}

const (
	// minSizeTTL is how long an estimate is cached while the range is being written. An estimate
	// costs the engine up to 0.1 ms for each key family.
	minSizeTTL = 10 * time.Second
	// maxSizeTTL is how long a size estimate is cached if the range has been idle for a long time.
	// Even then the estimate must expire, because the engine's background work changes sizes too.
	maxSizeTTL = 5 * time.Minute
)

// until returns when the estimate expires, given the replica's current applied index.
func (s *size) until(applied uint64) clock.Mono {
	if applied != s.applied {
		return s.at.Add(minSizeTTL)
	}
	return s.at.Add(s.ttl)
}

// Size returns the size of the range, possibly from a cached estimate. Any goroutine may call it.
func (r *Replica) Size(now clock.Mono) Size {
	v := r.Visible()
	d, applied := v.Descriptor, v.Applied.Index
	s := r.size.Load()
	if s == nil || s.spanEpoch != d.SpanEpoch || now >= s.until(applied) {
		ttl, families := minSizeTTL, keys.SpanFamilies
		if s != nil && s.applied == applied { // only an entry can add data to an empty family
			ttl, families = min(2*s.ttl, maxSizeTTL), s.families
		}
		s = &size{spanEpoch: d.SpanEpoch, applied: applied, at: now, ttl: ttl}
		var err error
		if s.bytes, s.families, err = diskUsage(r.opts.Engine, d.Span, families); err != nil {
			s.families = families
		}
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

// minReliableEstimate is the size in bytes below which an estimate of disk usage must be verified.
// The engine counts whole SSTable blocks, so a small estimate might consist entirely of data from
// neighbouring ranges.
const minReliableEstimate = 1 << 20

// diskUsage estimates how many bytes the data of a span occupies on disk in the given families. It
// also returns those of them that hold data.
func diskUsage(e engine.Engine, span base.Span, families []keys.Family) (total uint64, used []keys.Family, _ error) {
	for _, f := range families {
		lower, upper := keys.FamilySpan(f, span)
		n, err := e.DiskUsage(lower, upper)
		some := n >= minReliableEstimate
		if err == nil && !some {
			some, err = hasKeys(e, lower, upper)
		}
		if err != nil {
			return total, used, err
		}
		if some {
			total, used = total+n, append(used, f)
		}
	}
	return total, used, nil
}

func hasKeys(e engine.Engine, lower, upper []byte) (bool, error) {
	it, err := e.NewIter(lower, upper)
	if err != nil {
		return false, err
	}
	some := it.First()
	return some, errors.Join(it.Error(), it.Close())
}
