package timeline

// overhead is the approximate memory, in bytes, that an event needs in addition to its contents.
// Each of the event's headers adds the same overhead. Encoding an event in a command or a message
// never adds more than these amounts.
const overhead = 64

// Weight estimates the memory that an event needs, in bytes. The argument `contents` is the total
// size of its payload, message ID, ordering key and headers. The argument `headers` is the number
// of headers. All size limits for buffering, sending and batching events use this estimate.
func Weight(contents, headers int) int { return contents + (1+headers)*overhead }

// Weight estimates the event's size in memory, in bytes.
func (e *NewEvent) Weight() int { return Weight(e.Contents(), len(e.Headers)) }

// Contents returns the total size of the event's payload, headers, message ID, ordering key and
// guard.
func (e *NewEvent) Contents() int {
	return len(e.MessageID) + len(e.OrderingKey) + headerBytes(e.Headers) + len(e.Payload) + len(e.OnlyIf)
}

// Weight estimates the event's size in memory, in bytes.
func (e *Event) Weight() int {
	return Weight(len(e.MessageID)+len(e.OrderingKey)+headerBytes(e.Headers)+len(e.Payload)+len(e.OnlyIf),
		len(e.Headers))
}

// headerBytes returns the total size of the headers' names and values.
func headerBytes(headers []Header) int {
	n := 0
	for i := range headers {
		n += len(headers[i].Name) + len(headers[i].Value)
	}
	return n
}
