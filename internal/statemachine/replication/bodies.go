package replication

// Bodies holds the encoded bodies of messages. Many share one allocation.
type Bodies struct{ chunk []byte }

// bodiesChunk is enough for some twenty messages, in bytes.
const bodiesChunk = 512

// Room returns an empty slice with room for n bytes. Encode a body there, and Keep it.
func (e *Bodies) Room(n int) []byte {
	if cap(e.chunk)-len(e.chunk) < n {
		e.chunk = make([]byte, 0, max(n, bodiesChunk))
	}
	return e.chunk[len(e.chunk):]
}

// Keep returns what was appended to the last Room. Nothing overwrites it.
func (e *Bodies) Keep(body []byte) []byte {
	e.chunk = e.chunk[:len(e.chunk)+len(body)]
	return body[:len(body):len(body)]
}
