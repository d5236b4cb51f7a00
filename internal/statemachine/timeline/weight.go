package timeline

// overhead is the approximate memory in bytes that an event needs in addition to its contents. Each
// header needs the same amount again. The value is also an upper bound for the encoding overhead in
// a command or message.
const overhead = 64

// Weight estimates the memory size in bytes of an event with the given number of headers. contents
// is the total size of its payload, message ID, ordering key and headers. All size limits on
// buffering, sending and batching events are measured in this weight.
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
