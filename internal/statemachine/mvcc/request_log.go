package mvcc

import "github.com/almanacdb/almanac/internal/core/base"

// RequestLog remembers the request IDs that a set of ranges has applied recently. For most
// requests, the log can confirm that no earlier attempt was applied. Without the log, deduplication
// must search the MVCC versions for the request ID. That search is slow on frequently written keys,
// because it reads every version since the request was created. Each timeline.Part of a publish
// request is logged as a separate request.
type RequestLog struct {
	current, previous requestSet
	forgotten         base.Timestamp // requests applied at or before this timestamp may have been evicted

	// applier is reused to avoid an allocation per transaction. This is safe because the ranges
	// that share the log apply one transaction at a time.
	applier applier
}

// requestSet is a set of request IDs, with the highest timestamp at which any of them was applied.
type requestSet struct {
	applied map[base.RequestID]struct{}
	last    base.Timestamp
}

// maxLoggedRequests is the maximum number of request IDs in each of the two sets of a RequestLog.
// The two sets together take about 1.5 MB.
var maxLoggedRequests = 1 << 15 // tests lower it

// Above returns a RangeRequestLog through which one range uses t. The result knows only about the
// range's commands after the timestamp `at`. The caller must use the result for every such command
// that it applies, so that t misses no request.
func (t *RequestLog) Above(at base.Timestamp) RangeRequestLog { return RangeRequestLog{t, at} }

// RangeRequestLog gives one range access to a shared RequestLog. The zero value is valid, and
// treats every request as possibly applied before.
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

// first reports whether it is certain that no attempt of the request has been applied.
func (r RangeRequestLog) first(id base.RequestID) bool {
	if r.all == nil || id.Since() <= r.above {
		return false
	}
	t := r.all
	_, young := t.current.applied[id]
	_, old := t.previous.applied[id]
	return !young && !old && id.Since() > t.forgotten
}

// New records that an attempt of the request id is being applied. It returns true if this is
// certainly the first attempt of the request to be applied.
func (r RangeRequestLog) New(id base.RequestID, at base.Timestamp) bool {
	first := r.first(id)
	r.add(id, at)
	return first
}

// add records an attempt that is being applied.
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
