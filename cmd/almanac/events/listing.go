package events

import (
	"bytes"
	"encoding/base64"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
)

// This file reads listings: the lines that storedRecord writes for `almanac event list -o json`.

const listAgain = "write the file with `almanac event list TOPIC -o json`, and keep all fields of each line"

// listedLine is the JSON form of an event in a listing. It names every field of storedRecord,
// because an unknown field may be something that a copy would lose.
type listedLine struct {
	Topic         string     `json:"topic"`
	Partition     *uint32    `json:"partition"`
	Position      string     `json:"position"`
	Handle        string     `json:"handle"`
	ID            string     `json:"id"`
	Key           string     `json:"key"`
	KeyBase64     []byte     `json:"key_base64"`
	State         string     `json:"state"`
	DueMS         dueText    `json:"due_ms"`
	Size          float64    `json:"size"`
	Headers       headerList `json:"headers"`
	HeadersBase64 headerList `json:"headers_base64"`
	Payload       *string    `json:"payload"`
	PayloadBase64 []byte     `json:"payload_base64"`
	OnlyIf        *string    `json:"only_if"`
	OnlyIfHidden  bool       `json:"only_if_hidden"`
	Keyspace      string     `json:"keyspace"`
	Decided       float64    `json:"decided"` // jq may print a revision with an exponent
}

// listedOptions accept repeated names, because an event can have several headers of one name.
var listedOptions = json.JoinOptions(lineOptions, jsontext.AllowDuplicateNames(true))

// lineKind tells the formats of a line apart.
type lineKind uint8

const (
	kindNewEvent    lineKind = iota // an eventLine, or a line that is not valid
	kindListedEvent                 // a listedLine
	kindListedJob                   // a line with the attempts of one consumer group
)

// parseKind returns the format of a line. An eventLine has never accepted the field "position", so
// that field marks a listing without changing the meaning of any other file.
func parseKind(line []byte) lineKind {
	if !bytes.Contains(line, []byte(`"position"`)) {
		return kindNewEvent // This spares most files a second pass over each line.
	}
	var marks struct{ Position, Attempt jsontext.Value }
	// A malformed line keeps the marks before its error, which decoding the line then reports.
	_ = json.Unmarshal(line, &marks, listedOptions, json.RejectUnknownMembers(false))
	switch {
	case marks.Position == nil:
		return kindNewEvent
	case marks.Attempt != nil:
		return kindListedJob
	}
	return kindListedEvent
}

// decodeListed decodes one line of a listing.
func decodeListed(line []byte) (l listedLine, err error) {
	kind := parseKind(line)
	if kind == kindListedJob {
		return l, cli.Usage(errors.New("the line lists a job without its headers and its condition"),
			"list the events without --group")
	}
	if err := decodeObject(line, &l, listedOptions, listAgain); err != nil {
		return l, err
	}
	if kind == kindNewEvent {
		return l, cli.Usage(errors.New("the field position is missing"), listAgain)
	}
	return l, nil
}

// parseCopy returns a copy of the event in one line of a listing, with the options of template.
func parseCopy(line []byte, template *client.NewEvent) (client.NewEvent, error) {
	e := *template
	l, err := decodeListed(line)
	if err != nil {
		return e, err
	}
	if err := l.checkCopy(); err != nil {
		return e, err
	}
	dueMS, err := strconv.ParseInt(string(l.DueMS), 10, 64)
	if err != nil || dueMS <= 0 {
		return e, cli.Usage(errors.New("field due_ms must be a time in milliseconds since 1970"), listAgain)
	}
	e.Due = time.UnixMilli(dueMS)
	e.MessageID = l.ID
	e.OrderingKey = append(l.KeyBase64, l.Key...)
	e.Payload = l.PayloadBase64
	if l.Payload != nil {
		e.Payload = []byte(*l.Payload)
	}
	e.Headers, err = l.headers()
	if err != nil {
		return e, err
	}
	if l.OnlyIf != nil {
		e.OnlyIf, err = parseExactGuard(*l.OnlyIf, l.Keyspace)
		if err != nil {
			return e, err
		}
	}
	return e, cli.CheckUnique(&e)
}

// checkCopy rejects a line whose copy would not behave like the original.
func (l *listedLine) checkCopy() error {
	state := client.EventState(l.State)
	switch {
	case state == client.EventCancelled, state == client.EventSkipped:
		return cli.Usage(fmt.Errorf("the event is %s, but its copy would be delivered", state),
			"to omit such events, run `jq -c 'select(.state == \"pending\" or .state == \"due\")' FILE`")
	case state != client.EventPending && state != client.EventDue:
		return cli.Usage(fmt.Errorf("field state must be \"pending\" or \"due\", not %q", state), listAgain)
	case l.OnlyIfHidden:
		return cli.Usage(errors.New("the listing hides the event's condition, so its copy would have none"),
			"list the events as a user who may read the keys of the condition")
	case l.OnlyIf != nil && l.Decided != 0:
		return cli.Usage(errors.New("the event's condition has already held, but its copy would check it again"),
			"to deliver the copy in any case, delete the field only_if; to check it again, delete the field decided")
	case (l.Payload == nil) == (l.PayloadBase64 == nil):
		return cli.Usage(errors.New("the line must have either payload or payload_base64"), listAgain)
	case l.Key != "" && l.KeyBase64 != nil:
		return errors.New("key and key_base64 cannot be combined")
	}
	return nil
}

// parseExactGuard parses a guard as a listing prints it. The API can express guards that the syntax
// cannot, so the result must print as the same text.
func parseExactGuard(text, keyspace string) (client.Guard, error) {
	guard, err := keys.ParseGuard(text, keyspace)
	if err != nil || guard.String() != text {
		return guard, cli.Usage(fmt.Errorf("cannot copy the condition %q exactly", text),
			"remove the line, and publish that event separately")
	}
	return guard, nil
}

// headers returns the headers with text values, followed by the binary ones.
func (l *listedLine) headers() ([]client.Header, error) {
	headers := l.Headers
	for _, h := range l.HeadersBase64 {
		value, err := base64.StdEncoding.AppendDecode(nil, h.Value)
		if err != nil {
			return nil, fmt.Errorf("the header %q in headers_base64 is not valid base64", h.Name)
		}
		headers = append(headers, client.Header{Name: h.Name, Value: value})
	}
	return headers, nil
}

// headerList is a JSON object of strings. Unlike a map, it keeps their order and repeated names.
type headerList []client.Header

var errHeaderShape = errors.New(`headers must be an object of strings, such as {"name":"value"}`)

// UnmarshalJSONFrom implements json.UnmarshalerFrom.
func (list *headerList) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	first, err := d.ReadToken()
	if err != nil || first.Kind() == jsontext.KindNull {
		return err
	}
	if first.Kind() != jsontext.KindBeginObject {
		return errHeaderShape
	}
	for {
		token, err := d.ReadToken()
		if err != nil || token.Kind() == jsontext.KindEndObject {
			return err
		}
		name := token.String() // The next read invalidates the token.
		value, err := d.ReadToken()
		if err != nil {
			return err
		}
		if value.Kind() != jsontext.KindString {
			return errHeaderShape
		}
		*list = append(*list, client.Header{Name: name, Value: []byte(value.String())})
	}
}

// checkListing passes each line of a listing to `check`, from line `from` on, and then rewinds the
// file. A damaged listing therefore changes nothing, and is never held in memory. It skips a pipe,
// which cannot be read twice, and a file whose first line is not from a listing.
func (f *eventFile) checkListing(from int, check func(line []byte) error) error {
	if f.rewind == nil {
		return nil
	}
	for first := true; ; first = false {
		line, err := f.next()
		switch {
		case errors.Is(err, io.EOF):
			return f.rewind()
		case err != nil:
			return err
		case first && parseKind(line) == kindNewEvent:
			return f.rewind()
		case f.line < from:
			continue
		}
		if err := check(line); err != nil {
			return atLine(f.line, err)
		}
	}
}

// noteCopy notices the first line of a listing, and says what its copies lack. A listing does not
// show which events that affects.
func (p *publisher) noteCopy(line []byte) {
	if p.copying || parseKind(line) != kindListedEvent {
		return
	}
	p.copying = true
	p.Note("the copies get new idempotency keys, and no steps or signals; those that are overdue are due now")
}
