package timeline

// overhead is about how many bytes an event, and each of its headers, takes beside its
// contents: in memory, and in a command or a message no more.
const overhead = 64

// Weight returns about how many bytes an event takes that has so many headers. contents
// are the bytes of its payload, message id, ordering key, and headers. Every bound on
// events that are held, sent, or joined counts by it.
func Weight(contents, headers int) int { return contents + (1+headers)*overhead }

// Weight returns about how many bytes the event takes.
func (e *NewEvent) Weight() int { return Weight(e.Contents(), len(e.Headers)) }

// Contents returns the bytes of the event's payload, headers, message id, ordering key and guard.
func (e *NewEvent) Contents() int {
	return len(e.MessageID) + len(e.OrderingKey) + headerBytes(e.Headers) + len(e.Payload) + len(e.OnlyIf)
}

// Weight returns about how many bytes the event takes.
func (e *Event) Weight() int {
	return Weight(len(e.MessageID)+len(e.OrderingKey)+headerBytes(e.Headers)+len(e.Payload)+len(e.OnlyIf),
		len(e.Headers))
}

// headerBytes returns the bytes of names and values.
func headerBytes(headers []Header) int {
	n := 0
	for i := range headers {
		n += len(headers[i].Name) + len(headers[i].Value)
	}
	return n
}
