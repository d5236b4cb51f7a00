package httpapi

import (
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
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
	})
	if err != nil {
		return err
	}
	if e.Payload, err = x.content("payload", min(x.opts.PayloadBytes, x.opts.RequestBytes)); err != nil {
		return err
	}
	reply, err := x.call(almanacv1.Events_Publish_FullMethodName,
		copyRequest(&almanacv1.PublishRequest{Topic: topic, Events: []*almanacv1.NewEvent{e}}))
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

// parseDelay parses a duration such as 90s, 1h30m or 3d, and returns it in milliseconds.
func parseDelay(v string) (ms int64, err error) {
	if days, ok := strings.CutSuffix(v, "d"); ok {
		n, err := strconv.ParseUint(days, 10, 16)
		return int64(n) * 24 * time.Hour.Milliseconds(), err
	}
	d, err := time.ParseDuration(v)
	if d < 0 {
		err = strconv.ErrRange
	}
	return d.Milliseconds(), err
}

// parseInstant parses an RFC 3339 time or a Unix time in milliseconds, and returns Unix
// milliseconds. An RFC 3339 time must include a UTC offset, because a node does not know the time
// zone of its clients.
func parseInstant(v string) (ms int64, err error) {
	if ms, err = strconv.ParseInt(v, 10, 64); err == nil {
		return ms, checkMillis("at", ms, 1)
	}
	// URL decoding turns the "+" of a UTC offset into a space, unless the client percent-encoded
	// it. Restore the "+".
	t, err := time.Parse(time.RFC3339, strings.Replace(v, " ", "+", 1))
	return t.UnixMilli(), err
}

// These bounds detect a Unix time that was given in seconds instead of milliseconds. Read as
// seconds, a value between them falls in the years 2001 to 5138. Read as milliseconds, it falls in
// 1970 to 1973, which is implausible.
const (
	minEpochSeconds = 1e9
	maxEpochSeconds = 1e11
)

// checkMillis detects a Unix time that the client gave in seconds instead of milliseconds. It
// returns an error if ms lies in the interval [lowest, maxEpochSeconds).
func checkMillis(parameter string, ms, lowest int64) error {
	if ms < lowest || ms >= maxEpochSeconds {
		return nil
	}
	return fault.New(fault.Invalid,
		"the parameter %s must be in milliseconds since 1970, but %d would be in the year %d",
		parameter, ms, time.UnixMilli(ms).UTC().Year()).
		WithRemedy("if the value is in seconds since 1970, multiply it by 1000")
}
