package base

// RequestID identifies a client's write, so that retries can be deduplicated and the write takes
// effect only once (K10). The zero value means that the write has no ID.
type RequestID struct {
	Client uint64 // random ID of the client that generated Number
	// Number holds a counter in its lowest RequestBits bits. The remaining bits hold a time in ms
	// since 1970. That time must not be later than the timestamp oracle's time when the client
	// first sends the request.
	Number uint64
}

// RequestAttempt is one attempt to execute a request. The zero value is used for a write that is
// never retried.
type RequestAttempt struct {
	Request RequestID
	IsRetry bool // set if an earlier attempt may still be in flight
}

// RequestBits is the number of low bits of RequestID.Number that hold a counter.
const RequestBits = 20

// RequestNumberAt returns the lowest RequestID.Number for the given time, in milliseconds since
// 1970.
func RequestNumberAt(ms int64) uint64 { return uint64(ms) << RequestBits }

// Since returns a timestamp that is at or below the request's commit timestamp, no matter which
// attempt commits.
func (r RequestID) Since() Timestamp { return TimestampAt(int64(r.Number >> RequestBits)) }
