package base

// RequestID names a write of a client, so that it takes effect once, however often it is tried
// (K10). The zero RequestID is none.
type RequestID struct {
	Client uint64 // who made the number; random
	// Number begins with a time: a lower bound of the oracle's, in ms since 1970, when the request
	// was first tried. The lower RequestBits are a counter.
	Number uint64
}

// RequestAttempt is one try of a request. The zero Try is of a write that is never tried again.
type RequestAttempt struct {
	Request RequestID
	IsRetry bool // an earlier try may still be under way
}

// RequestBits is the number of bits of the counter in a request's number.
const RequestBits = 20

// RequestNumberAt returns the first request number of a millisecond.
func RequestNumberAt(ms int64) uint64 { return uint64(ms) << RequestBits }

// Since returns a lower bound of the commit timestamps of all tries of a request.
func (r RequestID) Since() Timestamp { return TimestampAt(int64(r.Number >> RequestBits)) }
