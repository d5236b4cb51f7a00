package protodecode

import (
	"bytes"

	"github.com/almanacdb/almanac/api/cronosdb"
)

const cronosEventsTag = 1<<3 | delimited // in a PublishBatchRequest

func (d *decoder) cronosBatch(b []byte, r *cronosdb.PublishBatchRequest) {
	b = bytes.Clone(b) // All payloads point into this copy.
	events := newSlab[cronosdb.Event](d.count(b, cronosEventsTag))
	f := field{message: b}
	for d.next(&f) {
		switch f.tag {
		case cronosEventsTag:
			d.cronosEvent(f.bytes(), events.add())
		default:
			d.delegate(&f, r)
		}
	}
	r.Events = events.finish()
}

func (d *decoder) cronosEvent(b []byte, e *cronosdb.Event) {
	f := field{message: b}
	for d.next(&f) {
		switch f.tag {
		case 1<<3 | delimited:
			e.MessageId = d.text(&f)
		case 2<<3 | varint:
			e.ScheduleTs = int64(f.value)
		case 3<<3 | delimited:
			e.Payload = f.bytes()
		case 4<<3 | delimited:
			e.Topic = d.name(&f)
		case 5<<3 | delimited:
			if e.Meta == nil {
				e.Meta = make(map[string]string)
			}
			key, value := d.mapEntry(f.bytes())
			e.Meta[key] = value
		default:
			d.delegate(&f, e)
		}
	}
}

// mapEntry drops unknown fields, as the library does.
func (d *decoder) mapEntry(b []byte) (key, value string) {
	f := field{message: b}
	for d.next(&f) {
		switch f.tag {
		case 1<<3 | delimited:
			key = d.name(&f)
		case 2<<3 | delimited:
			value = d.text(&f)
		}
	}
	return key, value
}
