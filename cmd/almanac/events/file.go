package events

import (
	"bufio"
	"bytes"
	jsonv1 "encoding/json"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/disk/textfile"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// eventFile reads events from a JSON Lines file, skipping blank lines.
type eventFile struct {
	raw  *bufio.Reader // the file's raw bytes
	text *bufio.Reader // the file's content decoded to UTF-8
	line int           // number of the line that was last read, even if the read failed

	converted bool // the file is not in UTF-8

	rewind func() error // returns to the first line; nil unless this is a regular file
}

// openEvents opens a file of events. The name - means stdin.
func openEvents(name string, stdin io.Reader) (*eventFile, io.Closer, error) {
	if name == "-" {
		f, err := readEvents(stdin)
		return f, io.NopCloser(nil), err
	}
	name, err := userinput.Path(name)
	if err != nil {
		return nil, nil, cli.Usage(fmt.Errorf("--file: %w", err), "")
	}
	from, err := os.Open(name)
	if err != nil {
		return nil, nil, cli.Usage(err, "specify a readable file, or - for stdin")
	}
	f, err := readEvents(from)
	if err != nil {
		return nil, from, err
	}
	if info, err := from.Stat(); err == nil && info.Mode().IsRegular() {
		f.rewind = func() error { return f.restart(from) }
	}
	return f, from, nil
}

// restart reads the file again from its beginning.
func (f *eventFile) restart(from io.ReadSeeker) error {
	if _, err := from.Seek(0, io.SeekStart); err != nil {
		return err
	}
	again, err := readEvents(from)
	if err != nil {
		return err
	}
	again.rewind = f.rewind
	*f = *again
	return nil
}

// compressedFormats lists the magic bytes of common compression formats, so that the error for such
// a file can suggest how to decompress it.
var compressedFormats = []struct{ begin, by, unpack string }{
	{"\x1f\x8b", "gzip", "gunzip -c"}, {"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"}, {"BZh", "bzip2", "bunzip2 -c"},
	{"\xfd7zXZ", "xz", "xz -dc"}, {"PK\x03\x04", "zip", "unzip -p"},
}

// readEvents returns a reader for a file of events.
func readEvents(from io.Reader) (*eventFile, error) {
	f := &eventFile{raw: bufio.NewReaderSize(from, 1<<20)}
	f.text = bufio.NewReader(textfile.NewReader(f.raw))
	// Peek at only two bytes. Every event has at least two, and waiting for more could block on a
	// slow pipe.
	if _, err := f.raw.Peek(2); err != nil {
		return f, ignoreEOF(err)
	}
	begin, _ := f.raw.Peek(min(f.raw.Buffered(), 6))
	for _, p := range compressedFormats {
		if bytes.HasPrefix(begin, []byte(p.begin)) {
			return nil, cli.Usage(fmt.Errorf("the file is compressed with %s", p.by),
				"decompress it: "+p.unpack+" FILE | almanac event publish TOPIC --file -")
		}
	}
	f.converted = begin[0] >= 0xfe // These bytes start the marks of UTF-16, and never occur in UTF-8.
	return f, nil
}

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// next returns the next non-blank line, trimmed, or io.EOF after the last line.
func (f *eventFile) next() ([]byte, error) {
	for {
		f.line++
		line, err := f.text.ReadBytes('\n')
		if err != nil && (!errors.Is(err, io.EOF) || len(line) == 0) {
			return nil, err
		}
		if f.converted && bytes.ContainsRune(line, utf8.RuneError) {
			return nil, atLine(f.line, cli.Usage(textfile.ErrDamaged, textfile.Remedy))
		}
		line = bytes.TrimSpace(line)
		if len(line) > 0 {
			return line, nil
		}
	}
}

// bufferEmpty reports whether all buffered input has been consumed, so that reading the next line
// from a slow pipe may block.
func (f *eventFile) bufferEmpty() bool { return f.raw.Buffered() == 0 && f.text.Buffered() == 0 }

// eventLine is the JSON form of an event in a file.
type eventLine struct {
	Payload       string            `json:"payload"`
	PayloadBase64 []byte            `json:"payload_base64"`
	ID            string            `json:"id"`
	Key           string            `json:"key"`
	At            *dueText          `json:"at"`
	In            *string           `json:"in"`
	Headers       map[string]string `json:"headers"`
	Replace       bool              `json:"replace"`
	Unique        *string           `json:"unique"`
	ExpectLast    *int64            `json:"expect_last"`
	OnlyIf        *string           `json:"only_if"`
}

// dueText is a due time in an event file. It is either text in the syntax of --at, or a number of
// milliseconds since 1970.
type dueText string

// UnmarshalJSONFrom implements json.UnmarshalerFrom. It reads from the caller's decoder, so that
// an error names the field.
func (t *dueText) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	if d.PeekKind() != jsontext.KindNumber {
		return json.UnmarshalDecode(d, (*string)(t))
	}
	number, err := d.ReadValue()
	if err != nil {
		return err
	}
	*t = dueText(number)
	ms, _ := strconv.ParseFloat(string(number), 64)   // A number that is too large becomes infinite.
	if ms == math.Trunc(ms) && math.Abs(ms) < 1<<53 { // some programs write whole numbers like 1797518888444.0
		*t = dueText(strconv.FormatInt(int64(ms), 10))
	}
	return nil
}

// lineOptions accept names in any case, as .NET and PowerShell write them, and base64 with line
// breaks, as the command base64 writes it.
var lineOptions = json.JoinOptions(
	json.RejectUnknownMembers(true), json.MatchCaseInsensitiveNames(true), jsonv1.ParseBytesWithLooseRFC4648(true))

const (
	oneObjectPerLine = "write exactly one JSON object per line, with each field once and no broken escape; " +
		"`jq -c . FILE` reformats a file, and " +
		"`jq -c '.[]' FILE` an array"
	eventFields = "use the strings payload or payload_base64, id, key, at or in, unique and only_if, the object " +
		"of strings headers, the boolean replace, and the integer expect_last"
)

// decodeLine decodes one line as an event.
func decodeLine(line []byte) (l eventLine, err error) {
	err = decodeObject(line, &l, lineOptions, eventFields)
	return l, err
}

// decodeObject decodes a line that must be one JSON object. `remedy` applies if a field is wrong.
func decodeObject(line []byte, to any, options json.Options, remedy string) error {
	if err := textfile.Check(line); err != nil {
		return cli.Usage(err, textfile.Remedy+"; for a binary payload, use the field payload_base64")
	}
	if jsontext.Value(line).Kind() != jsontext.KindBeginObject { // Otherwise null would be an empty event.
		return cli.Usage(fmt.Errorf("expected a JSON object, but the line begins with %.20q", line), oneObjectPerLine)
	}
	err := json.Unmarshal(line, to, options)
	if err == nil {
		return nil
	}
	// A syntax error comes first, because it can make a line of a listing look like a new event.
	if err := json.Unmarshal(line, new(jsontext.Value), options); err != nil {
		return cli.Usage(err, oneObjectPerLine)
	}
	return cli.Usage(err, remedy)
}

// atLine prefixes an error with its line number in the file.
func atLine(line int, err error) error {
	if err == nil {
		return nil
	}
	return cli.Usage(fmt.Errorf("line %d: %w", line, err), cli.UsageRemedy(err))
}

// parseEvent parses one line as an event. Fields that the line omits are taken from template.
func parseEvent(line []byte, template *client.NewEvent, zone *time.Location, keyspace string) (client.NewEvent, error) {
	if parseKind(line) != kindNewEvent {
		return parseCopy(line, template)
	}
	e := *template
	l, err := decodeLine(line)
	switch {
	case err != nil:
		return e, err
	case l.Payload != "" && l.PayloadBase64 != nil:
		return e, errors.New("payload and payload_base64 cannot be combined")
	case l.At != nil && l.In != nil && *l.In != "":
		return e, errors.New("the fields \"at\" and \"in\" cannot be combined")
	case l.At != nil:
		if e.Due, err = cli.ParseDue(string(*l.At), time.Now(), zone); err != nil {
			return e, err
		}
	case l.In != nil:
		if e.Delay, err = timetext.ParseSpan(*l.In); err != nil || e.Delay < 0 {
			return e, fmt.Errorf("field \"in\" must be a non-negative duration such as 90m, not %q", *l.In)
		}
	}
	e.MessageID, e.OrderingKey, e.Payload = l.ID, []byte(l.Key), []byte(l.Payload)
	if l.PayloadBase64 != nil {
		e.Payload = l.PayloadBase64
	}
	for _, name := range slices.Sorted(maps.Keys(l.Headers)) {
		e.Headers = append(e.Headers, client.Header{Name: name, Value: []byte(l.Headers[name])})
	}
	e.Replace = e.Replace || l.Replace
	if l.Unique != nil {
		e.Unique, err = cli.ParseUnique(*l.Unique)
		if err != nil {
			return e, err
		}
	}
	if l.ExpectLast != nil {
		e.ExpectLast = l.ExpectLast
	}
	if l.OnlyIf != nil {
		// Reject an empty condition, which may come from an unset shell variable. Accepting it
		// would publish the event unconditionally.
		if strings.TrimSpace(*l.OnlyIf) == "" {
			return e, cli.Usage(errors.New("only_if is empty"),
				"write a condition in only_if; for an event without a condition, omit the field or set it to null")
		}
		if e.OnlyIf, err = keys.ParseGuard(*l.OnlyIf, keyspace); err != nil {
			return e, fmt.Errorf("only_if: %w", err)
		}
	}
	return e, cli.CheckUnique(&e)
}
