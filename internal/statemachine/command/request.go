package command

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// RequestWindow is how long after its first attempt a request may be retried. HistoryKept is the
// minimum time for which all versions of keys are kept. It is longer than RequestWindow, so that a
// retry always finds the version of an earlier attempt. Only the simulator changes these values.
var (
	RequestWindow = 5 * time.Minute
	HistoryKept   = 6 * time.Minute
)

// checkRequestTime returns an error if a request may not be applied at timestamp ts, because its ID
// is too old or lies in the future. Retries search only the versions from the time in the ID
// onwards, so they would miss an attempt that committed before that time.
func checkRequestTime(id base.RequestID, ts base.Timestamp) *fault.Error {
	if first := id.Since(); first > ts {
		return fault.New(fault.Unavailable,
			"the time in the request ID, %d ms, is ahead of the cluster's time, %d ms",
			first.Millis(), ts.Millis()).
			WithRemedy("generate request IDs from a time that a server returned")
	}
	return expired(id, ts)
}

// expired returns an error if a request is too old to be deduplicated at the time now, because the
// records of its earlier attempts may have been deleted.
func expired(id base.RequestID, now base.Timestamp) *fault.Error {
	if id == (base.RequestID{}) || now.Millis()-id.Since().Millis() <= RequestWindow.Milliseconds() {
		return nil
	}
	return fault.New(fault.UnknownOutcome,
		"the request was first sent more than %v ago, so it is no longer known whether an earlier attempt took effect",
		RequestWindow).
		WithRemedy("check whether the write took effect before you retry it with a new request ID")
}
