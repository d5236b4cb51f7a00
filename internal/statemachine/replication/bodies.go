package replication

// Bodies is an arena for encoded message bodies, so that many bodies share one allocation.
type Bodies struct{ chunk []byte }

// bodiesChunk is how many bytes Bodies allocates at a time. One chunk holds about twenty messages.
const bodiesChunk = 512

// Room returns an empty slice with capacity for n bytes. The caller appends an encoded message body
// to the slice, and passes the result to Keep.
func (e *Bodies) Room(n int) []byte {
	if cap(e.chunk)-len(e.chunk) < n {
		e.chunk = make([]byte, 0, max(n, bodiesChunk))
	}
	return e.chunk[len(e.chunk):]
}

// Keep reserves the memory of an encoded message body, so that later bodies do not overwrite it. It
// returns the body. The caller must have built the body in the slice from the most recent call to
// Room.
func (e *Bodies) Keep(body []byte) []byte {
	e.chunk = e.chunk[:len(e.chunk)+len(body)]
	return body[:len(body):len(body)]
}
