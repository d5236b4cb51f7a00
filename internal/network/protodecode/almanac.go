package protodecode

import (
	"bytes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// The tags of the repeated fields that are counted before they are decoded.
const (
	eventsTag  = 2<<3 | delimited // in a PublishRequest
	headersTag = 2<<3 | delimited // in a NewEvent
)

// streamRequest lets the calls share no memory, because each releases its reservation when it ends.
func (d *decoder) streamRequest(b []byte, r *almanacv1.StreamRequest) {
	f := field{message: b}
	for d.next(&f) {
		switch f.tag {
		case 1<<3 | delimited:
			r.Calls = append(r.Calls, d.streamCall(f.bytes()))
		default:
			d.delegate(&f, r)
		}
	}
}

func (d *decoder) streamCall(b []byte) *almanacv1.StreamCall {
	c := &almanacv1.StreamCall{}
	f := field{message: b}
	for d.next(&f) {
		switch f.tag {
		case 1<<3 | varint:
			c.Id = f.value
		case 2<<3 | varint:
			c.TimeoutMs = int64(f.value)
		case 8<<3 | delimited:
			if c.GetPublish() == nil { // A message that occurs twice is merged.
				c.Request = &almanacv1.StreamCall_Publish{Publish: &almanacv1.PublishRequest{}}
			}
			d.publishRequest(f.bytes(), c.GetPublish())
		default:
			d.delegate(&f, c)
		}
	}
	return c
}

func (d *decoder) publishRequest(b []byte, r *almanacv1.PublishRequest) {
	b = bytes.Clone(b) // All byte slices of the events point into this copy.
	eventCount, headerCount := 0, 0
	f := field{message: b}
	for d.next(&f) {
		if f.tag == eventsTag {
			eventCount++
			headerCount += d.count(f.bytes(), headersTag)
		}
	}
	events := newSlab[almanacv1.NewEvent](eventCount)
	headers := newSlab[almanacv1.Header](headerCount)
	f = field{message: b}
	for d.next(&f) {
		switch f.tag {
		case 1<<3 | delimited:
			r.Topic = d.name(&f)
		case eventsTag:
			d.newEvent(f.bytes(), events.add(), &headers)
		default:
			d.delegate(&f, r)
		}
	}
	r.Events = append(r.Events, events.finish()...)
}

func (d *decoder) newEvent(b []byte, e *almanacv1.NewEvent, headers *slab[almanacv1.Header]) {
	f := field{message: b}
	for d.next(&f) {
		switch f.tag {
		case 1<<3 | delimited:
			e.Payload = f.bytes()
		case headersTag:
			d.header(f.bytes(), headers.add())
		case 3<<3 | delimited:
			e.MessageId = d.text(&f)
		case 4<<3 | delimited:
			e.OrderingKey = f.bytes()
		case 5<<3 | varint:
			e.DueMs = int64(f.value)
		case 6<<3 | varint:
			e.DelayMs = int64(f.value)
		default:
			d.delegate(&f, e)
		}
	}
	e.Headers = headers.finish()
}

func (d *decoder) header(b []byte, h *almanacv1.Header) {
	f := field{message: b}
	for d.next(&f) {
		switch f.tag {
		case 1<<3 | delimited:
			h.Name = d.name(&f)
		case 2<<3 | delimited:
			h.Value = f.bytes()
		default:
			d.delegate(&f, h)
		}
	}
}
