package httpapi

import (
	"errors"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// topicsPath is the prefix of all topic paths.
const topicsPath = "/v1/topics/"

// topics routes a request under topicsPath to its handler.
func (x *exchange) topics() error {
	parts := strings.Split(strings.TrimPrefix(x.r.URL.EscapedPath(), topicsPath), "/")
	names := make([]string, len(parts))
	for i, part := range parts {
		var err error
		if names[i], err = url.PathUnescape(part); err != nil || part == "" || !utf8.ValidString(names[i]) {
			return x.badTopicPathError()
		}
	}
	switch {
	case len(names) == 2 && names[1] == "tail":
		return x.tail(names[0])
	case len(names) == 2 && names[1] == "events":
		return x.publish(names[0])
	case len(names) == 4 && names[1] == "groups" && names[3] == "events":
		return x.receive(names[0], names[2])
	case len(names) == 4 && names[1] == "groups" && names[3] == "acks":
		return x.settle(names[0], names[2])
	}
	return x.badTopicPathError()
}

func (x *exchange) badTopicPathError() error {
	return httpError{http.StatusNotFound,
		fault.New(fault.Invalid, "the path %q is not a valid topic path", x.r.URL.Path).
			WithRemedy("use %[1]sTOPIC/ followed by one of these: tail, events, groups/GROUP/events, groups/GROUP/acks",
				topicsPath)}
}

// publish publishes the body as the payload of an event.
func (x *exchange) publish(topic string) error {
	if err := x.allow(http.MethodPost); err != nil {
		return err
	}
	e := &almanacv1.NewEvent{}
	err := x.parameters(map[string]func(string) error{
		"id":  textParameter(&e.MessageId),
		"key": func(v string) error { e.OrderingKey = []byte(v); return nil },
		"in": func(v string) (err error) {
			e.DelayMs, err = parseDelay(v)
			return err
		},
		"at": func(v string) (err error) {
			e.DueMs, err = parseInstant(v)
			return err
		},
		"replace": func(v string) (err error) {
			e.Replace, err = strconv.ParseBool(v)
			return err
		},
		"unique": func(v string) error {
			if v != "unfinished" {
				return errors.New("the only value is unfinished")
			}
			e.UniqueWhileUnfinished = true
			return nil
		},
	})
	if err != nil {
		return err
	}
	if e.Payload, err = x.content("payload", min(x.opts.PayloadBytes, x.opts.RequestBytes)); err != nil {
		return err
	}
	reply, err := x.call(almanacv1.Events_Publish_FullMethodName,
		&almanacv1.PublishRequest{Topic: topic, Events: []*almanacv1.NewEvent{e}})
	if err != nil {
		return err
	}
	p := reply.(*almanacv1.PublishResponse).GetResults()[0]
	if e := p.GetError(); e != nil {
		return statusOf(e)
	}
	at := p.GetPosition()
	line, err := apimsg.JSONLine(published{
		Outcome:   strings.ToLower(strings.TrimPrefix(p.GetOutcome().String(), "PUBLISH_OUTCOME_")),
		Partition: p.GetPartition(), Position: apimsg.PositionText(at), DueMS: at.GetDueMs(),
	})
	if err == nil {
		x.respond("application/json", http.StatusOK, line)
	}
	return err
}

// published is the JSON response to a publish: the outcome, and the event's position in the topic.
type published struct {
	Outcome   string `json:"outcome"`
	Partition uint32 `json:"partition"`
	Position  string `json:"position"`
	DueMS     int64  `json:"due_ms"`
}

// textParameter returns a parser that checks that a request parameter is valid UTF-8 and stores it
// in *to.
func textParameter(to *string) func(string) error {
	return func(v string) error {
		if !utf8.ValidString(v) {
			return strconv.ErrSyntax
		}
		*to = v
		return nil
	}
}

// parseDelay parses a duration that must not be negative, and returns it in milliseconds. Its error
// has no remedy, so that the client gets the example for the parameter.
func parseDelay(v string) (ms int64, err error) {
	d, err := timetext.ParseSpan(v)
	if err != nil || d < 0 {
		return 0, strconv.ErrSyntax
	}
	return d.Milliseconds() + partialMillis(d), nil
}

// partialMillis returns 1 if d has a fraction of a millisecond. Rounding up, as the Go client does,
// keeps an event from being due early.
func partialMillis(d time.Duration) int64 { return min(1, int64(d%time.Millisecond)) }

// lostPlus matches the place of a UTC offset's "+", which URL decoding turns into a space unless
// the client has percent-encoded it.
var lostPlus = regexp.MustCompile(`((?::\d\d|T\d{4,6})(?:[.,]\d+)? ?|GMT) (\d\d)`)

// parseInstant parses a time, and returns it in Unix milliseconds.
func parseInstant(v string) (ms int64, err error) {
	t, err := timetext.ParseInstant(v)
	if err != nil {
		if restored, again := timetext.ParseInstant(lostPlus.ReplaceAllString(v, "$1+$2")); again == nil {
			t, err = restored, nil
		}
	}
	return t.UnixMilli() + partialMillis(time.Duration(t.Nanosecond())), err
}
