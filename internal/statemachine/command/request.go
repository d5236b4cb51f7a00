package command

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// RequestWindow is how long a client can retry a request, measured from its first attempt.
//
// HistoryKept is how long every version of a key is kept at least. It is longer than RequestWindow,
// so that a retry always finds the version that an earlier attempt wrote.
//
// Only the simulator changes these values.
var (
	RequestWindow = 5 * time.Minute
	HistoryKept   = 6 * time.Minute
)

// checkRequestTime checks the creation time in a request ID. It returns an error if that time is
// too old, or is later than the commit timestamp ts.
//
// A request that committed before its creation time could not be deduplicated. A retry searches
// only the versions written since that time, and would miss the commit.
func (l *Local) checkRequestTime(id base.RequestID, ts base.Timestamp) *fault.Error {
	if first := id.Since(); first > ts {
		return fault.New(fault.Unavailable,
			"the time in the request ID, %d ms, is ahead of the cluster's time, %d ms",
			first.Millis(), ts.Millis()).
			WithRemedy("generate request IDs from a time that a server returned")
	}
	return l.expired(id, ts)
}

// CheckRequestAge returns an error if a request is too old to be deduplicated. It serves requests
// that share their commands, and so cannot be rejected by them.
func (l *Local) CheckRequestAge(id base.RequestID, now base.Timestamp) error {
	if err := l.expired(id, now); err != nil {
		return err
	}
	return nil
}

// expired returns an error if a request is too old to be deduplicated. The records of such a
// request's earlier attempts might already be deleted. The parameter `now` is the current time.
func (l *Local) expired(id base.RequestID, now base.Timestamp) *fault.Error {
	if id == (base.RequestID{}) || now.Millis()-id.Since().Millis() <= RequestWindow.Milliseconds() || l.TimeJumps {
		return nil
	}
	return fault.New(fault.UnknownOutcome,
		"the request was first sent more than %v ago, so the cluster can no longer tell whether an earlier attempt "+
			"took effect",
		RequestWindow).
		WithRemedy("check whether the write took effect before you retry it with a new request ID")
}
