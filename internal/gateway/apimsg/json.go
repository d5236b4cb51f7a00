package apimsg

import (
	"encoding/json"
	"fmt"
	"strings"
	"unicode/utf8"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// EventJSON is the JSON form of an event. Bytes that are not valid UTF-8 are encoded in base64.
type EventJSON struct {
	ID            string            `json:"id"`
	Partition     uint32            `json:"partition"`
	Position      string            `json:"position"`
	DueMS         int64             `json:"due_ms"`
	MessageID     string            `json:"message_id,omitempty"`
	Key           string            `json:"key,omitempty"`
	KeyBase64     []byte            `json:"key_base64,omitempty"`
	Headers       map[string]string `json:"headers,omitempty"`
	HeadersBase64 map[string][]byte `json:"headers_base64,omitempty"`
	Payload       *string           `json:"payload,omitempty"`
	PayloadBase64 []byte            `json:"payload_base64,omitempty"`
}

// EventSource has the getters that replayed events and delivered events have in common.
type EventSource interface {
	GetPartition() uint32
	GetPosition() *almanacv1.Position
	GetMessageId() string
	GetOrderingKey() []byte
	GetHeaders() []*almanacv1.Header
	GetPayload() []byte
}

// EventJSONOf converts an event to its JSON form.
func EventJSONOf(id string, e EventSource) *EventJSON {
	at := e.GetPosition()
	to := &EventJSON{
		ID:        id,
		Partition: e.GetPartition(),
		Position:  PositionText(at),
		DueMS:     at.GetDueMs(),
		MessageID: e.GetMessageId(),
	}
	if key := e.GetOrderingKey(); utf8.Valid(key) {
		to.Key = string(key)
	} else {
		to.KeyBase64 = key
	}
	for _, h := range e.GetHeaders() {
		if value := h.GetValue(); utf8.Valid(value) {
			to.Headers = put(to.Headers, h.GetName(), string(value))
		} else {
			to.HeadersBase64 = put(to.HeadersBase64, h.GetName(), value)
		}
	}
	if payload := string(e.GetPayload()); utf8.ValidString(payload) {
		to.Payload = &payload
	} else {
		to.PayloadBase64 = e.GetPayload()
	}
	return to
}

// PositionText formats a position as in the JSON form of an event.
func PositionText(p *almanacv1.Position) string {
	return fmt.Sprintf("%d-%d", p.GetDueMs(), p.GetSequence())
}

func put[V any](m map[string]V, name string, value V) map[string]V {
	if m == nil {
		m = make(map[string]V)
	}
	m[name] = value
	return m
}

// JSONLine encodes v as one line of JSON, without HTML escaping.
func JSONLine(v any) ([]byte, error) {
	var b strings.Builder
	to := json.NewEncoder(&b)
	to.SetEscapeHTML(false)
	err := to.Encode(v)
	return []byte(b.String()), err
}

// DeliveryJSON is the JSON form of an event that is delivered to a member of a consumer group.
type DeliveryJSON struct {
	*EventJSON
	Attempt    uint32 `json:"attempt"`
	DeadlineMS int64  `json:"deadline_ms"`
}

// DeliveryJSONOf converts a delivery, whose ID must be set, to its JSON form.
func DeliveryJSONOf(d *almanacv1.Delivery) DeliveryJSON {
	return DeliveryJSON{EventJSONOf(d.GetId(), d), d.GetAttempt(), d.GetDeadlineMs()}
}
