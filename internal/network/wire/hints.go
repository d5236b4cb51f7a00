package wire

// Queued tells a caller that its call is waiting in a queue that moves.
type Queued struct{ ID uint64 }

// SpanCount is the number of keys in a span at a timestamp. In a call, it stores that number if
// Known is set, and otherwise requests it.
type SpanCount struct {
	Hash  []byte // of the span and the timestamp
	Known bool
	Keys  uint64
}
