package timeline

import (
	"slices"
	"strconv"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// The options of a single job are headers, so schedules, transactions, the outbox and backups carry
// them without a format of their own.
const (
	// HeaderAttempts takes the place of Policy.MaxAttempts.
	HeaderAttempts = "almanac-attempts"
	// HeaderExpires is how many milliseconds after the event's due time an attempt may still start.
	HeaderExpires = "almanac-expires-ms"
)

// jobHeader is a header whose value is a decimal number from 1 to max.
type jobHeader struct {
	name string
	max  int64
}

var (
	attemptsHeader = jobHeader{HeaderAttempts, maxAttemptsLimit}
	expiresHeader  = jobHeader{HeaderExpires, MaxDueMS}
)

// maxPassedExpiry is the highest value of HeaderExpires that marks an event as expired on arrival.
// countExpiryFrom stores such values, so a copy of a stored event can have one. 0 and -1 stay
// invalid, because their publisher probably means "never".
const maxPassedExpiry = -2

// isValid reports whether a publisher may send the header's first value.
func (h jobHeader) isValid(headers []Header) bool {
	n := h.stored(headers)
	return n > 0 || (h == expiresHeader && n <= maxPassedExpiry)
}

// value returns 0 if the header is absent or invalid. An earlier release has stored any value.
func (h jobHeader) value(headers []Header) int64 { return max(h.stored(headers), 0) }

// stored is like value, but also accepts a negative number, as countExpiryFrom can write.
func (h jobHeader) stored(headers []Header) int64 {
	text := headerValue(headers, h.name)
	if len(text) == 0 {
		return 0
	}
	n, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil || n > h.max || n < -h.max {
		return 0
	}
	return n
}

// CheckJobHeaders validates the options of a single job, and reports whether there are any. They
// require JobHeadersLevel.
func CheckJobHeaders(headers []Header) (found bool, f *fault.Error) {
	for i := range headers {
		var h jobHeader
		switch headers[i].Name {
		case HeaderAttempts:
			h = attemptsHeader
		case HeaderExpires:
			h = expiresHeader
		default:
			continue
		}
		if !h.isValid(headers[i:]) {
			return true, fault.New(fault.Invalid, "the header %s must be a whole number from 1 to %d, not %.40q",
				h.name, h.max, headers[i].Value)
		}
		if slices.ContainsFunc(headers[:i], func(o Header) bool { return o.Name == h.name }) {
			return true, fault.New(fault.Invalid, "the header %s must not be repeated", h.name)
		}
		found = true
	}
	return found, nil
}

// spareDeliveries leaves a job room for deliveries that end without counting as a failure.
const spareDeliveries = 15

// policyFor returns the policy that decides a failure of an event.
//
// A delivery can miss its deadline although it has never reached a worker, so only a failure that a
// worker reports can apply a limit below the group's.
func (s *settler) policyFor(e *Event, kind FailureKind) *Policy {
	attempts := uint32(attemptsHeader.value(e.Headers))
	if attempts == 0 || !s.rules.jobHeaders {
		return &s.g.Policy
	}
	p := s.g.Policy
	p.MaxDeliveries = max(p.MaxDeliveries, attempts+spareDeliveries)
	if kind == FailureNack || attempts > p.MaxAttempts {
		p.MaxAttempts = attempts
	}
	return &p
}
