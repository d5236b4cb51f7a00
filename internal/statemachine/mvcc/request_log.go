package mvcc

import "github.com/almanacdb/almanac/internal/core/base"

// RequestLog remembers the IDs of recently applied requests, to speed up deduplication. Several
// ranges share one log. For most requests, the log can confirm that no earlier attempt was applied.
//
// Without the log, deduplication must search the MVCC versions for the request ID. That search is
// slow on frequently written keys, because it reads every version written since the request was
// created.
//
// If a publish request has several parts (timeline.Part), the log treats each part as a separate
// request.
type RequestLog struct {
	current, previous requestSet
	forgotten         base.Timestamp // the log may have evicted requests applied up to this timestamp

	// applier is reused to avoid an allocation per transaction. This is safe because the ranges
	// that share the log apply one transaction at a time.
	applier applier
}

// requestSet is a set of applied request IDs. Its field `last` is the highest timestamp at which
// one of those requests was applied.
type requestSet struct {
	applied map[base.RequestID]struct{}
	last    base.Timestamp
}

// maxLoggedRequests is the maximum number of request IDs in each of the two sets of a RequestLog.
// The two sets together take about 1.5 MB.
var maxLoggedRequests = 1 << 15 // a variable, so that tests can lower it

// Above returns a handle through which one range uses the shared log t. The handle knows nothing
// about the range's commands at or before the timestamp `at`. The caller must use the handle for
// every later command that it applies, so that the log misses no request.
func (t *RequestLog) Above(at base.Timestamp) RangeRequestLog { return RangeRequestLog{t, at} }

// RangeRequestLog gives one range access to a shared RequestLog. The zero value is valid. It
// remembers nothing, so it treats every request as a possible duplicate.
type RangeRequestLog struct {
	all   *RequestLog
	above base.Timestamp
}

// applier returns an unused applier.
func (r RangeRequestLog) applier() *applier {
	if r.all == nil {
		return new(applier)
	}
	return &r.all.applier
}

// first returns true only if the request has certainly never been applied.
func (r RangeRequestLog) first(id base.RequestID) bool {
	if r.all == nil || id.Since() <= r.above {
		return false
	}
	t := r.all
	_, young := t.current.applied[id]
	_, old := t.previous.applied[id]
	return !young && !old && id.Since() > t.forgotten
}

// New records that the range is applying an attempt of the given request. It returns true only if
// the range has certainly not applied the request before.
func (r RangeRequestLog) New(id base.RequestID, at base.Timestamp) bool {
	first := r.first(id)
	r.add(id, at)
	return first
}

// add records that the range is applying the request `id` at the timestamp `at`.
func (r RangeRequestLog) add(id base.RequestID, at base.Timestamp) {
	if r.all == nil {
		return
	}
	t := r.all
	if t.current.applied == nil || len(t.current.applied) == maxLoggedRequests {
		t.forgotten = max(t.forgotten, t.previous.last)
		t.current, t.previous = requestSet{applied: make(map[base.RequestID]struct{})}, t.current
	}
	t.current.applied[id] = struct{}{}
	t.current.last = max(t.current.last, at)
}
