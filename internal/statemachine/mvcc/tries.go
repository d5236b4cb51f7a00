package mvcc

import "github.com/almanacdb/almanac/internal/core/base"

// RequestLog remembers which requests some ranges applied lately. Nearly every request is tried
// once, and Tries knows that without a search. The search is slow for keys that many clients write:
// it reads all versions since the request was made. Each part of a publish counts as a request.
type RequestLog struct {
	current, previous requestSet
	forgotten         base.Timestamp // all requests that were applied at later timestamps are remembered

	// applier is the applier of all transactions of these ranges, one after the other, so that each
	// need not allocate its own.
	applier applier
}

// requestSet are requests with the highest timestamp at which one of them was applied.
type requestSet struct {
	applied map[base.RequestID]struct{}
	last    base.Timestamp
}

// maxLoggedRequests bounds the requests in each of the two sets. Together they take about 1.5 MB.
var maxLoggedRequests = 1 << 15 // tests lower it

// Above returns what t knows of a range whose commands above a timestamp are all applied through
// the result.
func (t *RequestLog) Above(at base.Timestamp) RangeRequestLog { return RangeRequestLog{t, at} }

// RangeRequestLog is what Tries knows of a range. The zero RangeRequestLog knows nothing.
type RangeRequestLog struct {
	all   *RequestLog
	above base.Timestamp
}

// applier returns an applier that nobody uses.
func (r RangeRequestLog) applier() *applier {
	if r.all == nil {
		return new(applier)
	}
	return &r.all.applier
}

// first says that no try of a request was applied. False means that one may have been.
func (r RangeRequestLog) first(id base.RequestID) bool {
	if r.all == nil || id.Since() <= r.above {
		return false
	}
	t := r.all
	_, young := t.current.applied[id]
	_, old := t.previous.applied[id]
	return !young && !old && id.Since() > t.forgotten
}

// New takes note of a try that is applied, and says whether it surely is the first one of its
// request.
func (r RangeRequestLog) New(id base.RequestID, at base.Timestamp) bool {
	first := r.first(id)
	r.add(id, at)
	return first
}

// add takes note of a try that is applied.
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
