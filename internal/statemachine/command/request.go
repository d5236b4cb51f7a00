package command

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// RequestWindow is how long after its first try a request may be tried again, and HistoryKept is
// how long all versions of keys are kept at least. It is longer, so that a try finds an earlier one
// among them. Only the simulator changes them.
var (
	RequestWindow = 5 * time.Minute
	HistoryKept   = 6 * time.Minute
)

// checkRequestTime returns why a request may not be applied at a stamp; nil if it may. A number that begins
// with a time above the stamp would hide this try from later ones.
func checkRequestTime(id base.RequestID, ts base.Timestamp) *fault.Error {
	if first := id.Since(); first > ts {
		return fault.New(fault.Unavailable,
			"the request's number begins with the time %d ms, and the oracle is at %d ms",
			first.Millis(), ts.Millis()).
			WithRemedy("begin request numbers with a time that a server told")
	}
	return expired(id, ts)
}

// expired returns an error if the records of a request's earlier attempts may be gone at a time.
func expired(id base.RequestID, now base.Timestamp) *fault.Error {
	if id == (base.RequestID{}) || now.Millis()-id.Since().Millis() <= RequestWindow.Milliseconds() {
		return nil
	}
	return fault.New(fault.UnknownOutcome,
		"the request was first tried more than %v ago, and an earlier try can no longer be found", RequestWindow).
		WithRemedy("read what it should have written before trying it again with a new number")
}
