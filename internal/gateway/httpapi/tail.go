package httpapi

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"fmt"
	"net/http"
	"strconv"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// tail streams the events of a topic as they become due, until the client disconnects. The format
// is JSON lines or server-sent events. The "id" field of each event is a resume token that is valid
// on any node. A browser that reconnects sends the last token in the Last-Event-ID header, to
// continue after that event.
func (x *exchange) tail(topic string) error {
	if err := x.allow(http.MethodGet); err != nil {
		return err
	}
	q := &almanacv1.EventsReplayRequest{Topic: topic, Filter: &almanacv1.EventFilter{}, Follow: true}
	after := func(v string) (err error) {
		q.Token, err = base64.RawURLEncoding.DecodeString(v)
		return err
	}
	err := x.parameters(map[string]func(string) error{
		"after": after,
		"from_ms": func(v string) (err error) {
			q.Filter.FromMs, err = parseStartTime(v)
			return err
		},
		"count": func(v string) error {
			n, err := strconv.ParseUint(v, 10, 32)
			q.Count = uint32(n)
			return err
		},
		"id_prefix": textParameter(&q.Filter.IdPrefix),
		"key":       func(v string) error { q.Filter.OrderingKey = []byte(v); return nil },
	})
	if last := x.r.Header.Get("Last-Event-ID"); err == nil && last != "" && after(last) != nil {
		err = invalidValueError("header Last-Event-ID", last, "after")
	}
	if err != nil {
		return err
	}
	accepted, _ := firstAccepted(x.r.Header.Get("Accept"), linesType, eventsType)
	x.streamType = cmp.Or(accepted, linesType)
	return x.serveStream(almanacv1.Events_Replay_FullMethodName, copyRequest(q), func(m proto.Message) ([]byte, error) {
		piece := m.(*almanacv1.EventsReplayResponse)
		id := base64.RawURLEncoding.EncodeToString(piece.GetToken())
		var b bytes.Buffer
		if x.streamType == eventsType {
			fmt.Fprintf(&b, "id: %s\n", id)
		}
		for _, e := range piece.GetEvents() {
			line, err := apimsg.JSONLine(apimsg.EventJSONOf(id, e))
			if err != nil {
				return nil, err
			}
			b.Write(x.frame("", line))
		}
		// A server-sent event without data is not delivered to the application. It only advances
		// the client's last event ID.
		if x.streamType == eventsType && len(piece.GetEvents()) == 0 {
			b.WriteByte('\n')
		}
		if b.Len() == 0 && x.bodyStarted && x.proxied() {
			// Send a space as a keepalive, because proxies close idle streams (nginx after 60 s).
			// JSON allows whitespace before the next event.
			b.WriteByte(' ')
		}
		return b.Bytes(), nil
	})
}

// minEpochSeconds is a time in 2001, in seconds since 1970.
const minEpochSeconds = 1e9

// parseStartTime is like parseInstant, but accepts a number that is too small to be mistaken for
// seconds. Clients often pass a number such as 1 to start at the oldest event.
func parseStartTime(v string) (ms int64, err error) {
	if ms, err = strconv.ParseInt(v, 10, 64); err == nil && ms < minEpochSeconds {
		if _, isDate := timetext.DateInDigits(v); !isDate {
			return ms, nil
		}
	}
	return parseInstant(v)
}
