package cli

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf8"

	"charm.land/lipgloss/v2"
	"charm.land/lipgloss/v2/table"
	"github.com/charmbracelet/x/term"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/printable"
)

// Record is one result of a command: named values in a fixed order. It is printed as a JSON object
// or as a row of a table.
type Record struct{ fields []field }

// field is one value of a record. A field can produce several JSON members: for example, a revision
// appears both as a number and as a string.
type field struct {
	name string
	head string // column header in text output
	text string // value in text output
	json string // encoded JSON members, separated by commas
}

func (r *Record) add(name, text string, members ...string) *Record {
	r.fields = append(r.fields, field{
		name: name, head: strings.ReplaceAll(name, "_", " "), text: text, json: strings.Join(members, ","),
	})
	return r
}

func member(name, encoded string) string { return strconv.Quote(name) + ":" + encoded }

// Str adds a string.
func (r *Record) Str(name, v string) *Record {
	return r.add(name, Printable([]byte(v)), member(name, jsonString(v)))
}

// Num adds an integer.
func (r *Record) Num(name string, v int64) *Record {
	s := strconv.FormatInt(v, 10)
	return r.add(name, s, member(name, s))
}

// Float adds a floating-point number. NaN and infinity mean "not measured", and become null in JSON
// and "-" in text.
func (r *Record) Float(name string, v float64, decimals int) *Record {
	if math.IsNaN(v) || math.IsInf(v, 0) {
		return r.add(name, "-", member(name, "null"))
	}
	s := strconv.FormatFloat(v, 'f', decimals, 64)
	return r.add(name, s, member(name, s))
}

// Flag adds a boolean, which text output shows as yes or no.
func (r *Record) Flag(name string, v bool) *Record {
	text := "no"
	if v {
		text = "yes"
	}
	return r.add(name, text, member(name, strconv.FormatBool(v)))
}

// Revision adds a revision. JSON output has it twice: as a number, and as a string under
// <name>_str. The string is for JSON parsers that use float64, which cannot represent a revision
// exactly.
func (r *Record) Revision(name string, v uint64) *Record {
	s := strconv.FormatUint(v, 10)
	return r.add(name, s, member(name, s), member(name+"_str", `"`+s+`"`))
}

// Bytes adds v as a string. If v is not valid UTF-8, JSON output encodes it in base64 and names the
// member <name>_base64.
func (r *Record) Bytes(name string, v []byte) *Record {
	if utf8.Valid(v) {
		return r.add(name, Printable(v), member(name, jsonString(string(v))))
	}
	encoded := `"` + base64.StdEncoding.EncodeToString(v) + `"`
	return r.add(name, Printable(v), member(name+"_base64", encoded))
}

// Shown overrides the text output of the most recently added value. JSON is not affected.
func (r *Record) Shown(text string) *Record {
	r.fields[len(r.fields)-1].text = text
	return r
}

// Named overrides the column header of the most recently added value. JSON is not affected.
func (r *Record) Named(head string) *Record {
	r.fields[len(r.fields)-1].head = head
	return r
}

// As overrides both the column header and the text output of the most recently added value.
func (r *Record) As(head, text string) *Record {
	return r.Named(head).Shown(text)
}

// Node adds a node ID. The ID 0 means no node, and becomes null in JSON and "-" in text.
func (r *Record) Node(name string, id uint64) *Record {
	if id == 0 {
		return r.add(name, "-", member(name, "null"))
	}
	return r.Num(name, int64(id))
}

// List adds a list of numbers.
func (r *Record) List(name string, ids []uint64) *Record {
	parts := make([]string, len(ids))
	for i, id := range ids {
		parts[i] = strconv.FormatUint(id, 10)
	}
	return r.add(name, strings.Join(parts, " "), member(name, "["+strings.Join(parts, ",")+"]"))
}

// Texts adds a list of strings. In text output, the strings are joined with the separator
// `between`.
func (r *Record) Texts(name string, list []string, between string) *Record {
	encoded := make([]string, len(list))
	for i, s := range list {
		encoded[i] = jsonString(s)
	}
	return r.add(name, strings.Join(list, between), member(name, "["+strings.Join(encoded, ",")+"]"))
}

// Headers adds an event's headers as a JSON object of strings. Values that are not valid UTF-8 go
// into a second object, headers_base64.
func (r *Record) Headers(headers []client.Header) *Record {
	var texts, valid, others []string
	for _, h := range headers {
		texts = append(texts, Printable([]byte(h.Name))+"="+Printable(h.Value))
		if utf8.Valid(h.Value) {
			valid = append(valid, jsonString(h.Name)+":"+jsonString(string(h.Value)))
		} else {
			others = append(others, jsonString(h.Name)+":"+jsonString(base64.StdEncoding.EncodeToString(h.Value)))
		}
	}
	members := []string{member("headers", "{"+strings.Join(valid, ",")+"}")}
	if len(others) > 0 {
		members = append(members, member("headers_base64", "{"+strings.Join(others, ",")+"}"))
	}
	return r.add("headers", strings.Join(texts, " "), members...)
}

// Objects adds a list of nested records. Only JSON output includes the list; text output shows the
// string `text` instead.
func (r *Record) Objects(name, text string, list []*Record) *Record {
	encoded := make([]string, len(list))
	for i, o := range list {
		encoded[i] = strings.TrimSuffix(string(o.appendJSON(nil)), "\n")
	}
	return r.add(name, text, member(name, "["+strings.Join(encoded, ",")+"]"))
}

// Column adds one text column that summarizes several values. JSON output contains the individual
// values instead of the text.
func (r *Record) Column(head, text string, values *Record) *Record {
	members := make([]string, len(values.fields))
	for i, f := range values.fields {
		members[i] = f.json
	}
	return r.add(head, text, members...)
}

func (r *Record) appendJSON(b []byte) []byte {
	b = append(b, '{')
	for i, f := range r.fields {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(b, f.json...)
	}
	return printable.ASCIIJSON(append(b, '}', '\n'))
}

// jsonString encodes s as a JSON string. Invalid UTF-8 bytes become the Unicode replacement
// character.
func jsonString(s string) string {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	_ = e.Encode(s) // encoding a string never fails
	return strings.TrimSuffix(b.String(), "\n")
}

// printJSONMessage writes a message for the user to stderr, as one line of JSON.
func (a *App) printJSONMessage(message any) {
	_ = json.NewEncoder(printable.JSONWriter{To: a.Err}).Encode(message) // There is no place to report a failure.
}

// Printable returns v unchanged if a terminal can show it safely, and quotes it otherwise.
func Printable(v []byte) string {
	s := string(v)
	if utf8.ValidString(s) && strings.IndexFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) < 0 {
		return s
	}
	return strconv.Quote(s)
}

// EnumText formats a protobuf enum value for output. It removes the prefix and converts the rest to
// lower case.
func EnumText(value fmt.Stringer, prefix string) string {
	return strings.ToLower(strings.TrimPrefix(value.String(), prefix))
}

// EmitJSON writes a result as one line of JSON, regardless of --output.
func (a *App) EmitJSON(r *Record) error {
	_, err := a.Out.Write(r.appendJSON(nil))
	return err
}

// Emit writes one result to w as a single line. In JSON mode the line is the record r; otherwise it
// is the string `text`.
func (a *App) Emit(w io.Writer, r *Record, text string) error {
	var line []byte
	if a.JSON() {
		line = r.appendJSON(nil)
	} else {
		line = append([]byte(text), '\n')
	}
	_, err := w.Write(line)
	return err
}

// List writes several results, as JSON lines or as a table.
func (a *App) List(records []*Record) error {
	var b bytes.Buffer
	switch {
	case a.JSON():
		for _, r := range records {
			b.Write(r.appendJSON(nil))
		}
	case len(records) == 0:
	case IsTerminal(a.Out):
		_, err := fmt.Fprintln(Unescaped(a.Out), borderedTable(records))
		return err
	default:
		writeAlignedTable(&b, records)
	}
	_, err := a.Out.Write(b.Bytes())
	return err
}

// Changed writes the result of a command that created or altered something. On a terminal, it
// prints a one-line confirmation, as Printf would. If the output is a pipe or JSON, it writes the
// records with [App.List] instead, so that scripts can parse them.
func (a *App) Changed(records []*Record, format string, args ...any) error {
	if !a.confirmsInOneLine() {
		return a.List(records)
	}
	_, err := fmt.Fprintln(a.Out, Printable(fmt.Appendf(nil, format, args...)))
	return err
}

// Details writes a single result: as a line of JSON, or as text with one name and value per line.
func (a *App) Details(r *Record) error {
	var b bytes.Buffer
	if a.JSON() {
		b.Write(r.appendJSON(nil))
	} else {
		w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
		for _, f := range r.fields {
			_, _ = w.Write([]byte(f.head + "\t" + f.text + "\n"))
		}
		_ = w.Flush() // writing to a buffer never fails
	}
	_, err := a.Out.Write(b.Bytes())
	return err
}

// DropEmpty removes the columns that have no value in any row.
func DropEmpty(records []*Record) []*Record {
	for i := range slices.Backward(records[0].fields) {
		if !slices.ContainsFunc(records, func(r *Record) bool { return r.fields[i].text != "-" }) {
			for _, r := range records {
				r.fields = slices.Delete(r.fields, i, i+1)
			}
		}
	}
	return records
}

func heads(r *Record) []string {
	names := make([]string, len(r.fields))
	for i, f := range r.fields {
		names[i] = strings.ToUpper(f.head)
	}
	return names
}

func cells(r *Record) []string {
	texts := make([]string, len(r.fields))
	for i, f := range r.fields {
		texts[i] = f.text
	}
	return texts
}

// writeAlignedTable writes a plain table whose columns are aligned with spaces.
func writeAlignedTable(b io.Writer, records []*Record) {
	w := tabwriter.NewWriter(b, 0, 0, 2, ' ', 0)
	_, _ = w.Write([]byte(strings.Join(heads(records[0]), "\t") + "\n"))
	for _, r := range records {
		_, _ = w.Write([]byte(strings.Join(cells(r), "\t") + "\n"))
	}
	_ = w.Flush() // writing to a buffer never fails
}

// borderedTable returns a table with borders for a terminal.
func borderedTable(records []*Record) string {
	head := lipgloss.NewStyle().Bold(true).Padding(0, 1)
	cell := lipgloss.NewStyle().Padding(0, 1)
	t := table.New().Border(lipgloss.RoundedBorder()).Headers(heads(records[0])...).
		StyleFunc(func(row, _ int) lipgloss.Style {
			if row == table.HeaderRow {
				return head
			}
			return cell
		})
	for _, r := range records {
		row := cells(r)
		for i := range row {
			row[i] = escapeControls(row[i])
		}
		t.Row(row...)
	}
	return t.String()
}

// IsTerminal reports whether a stream is a terminal.
func IsTerminal(stream any) bool { return terminal(stream) != nil }

// terminal returns the file behind a stream if it is a terminal, and nil otherwise.
func terminal(stream any) *os.File {
	switch s := stream.(type) {
	case *escapingWriter:
		return terminal(s.to)
	case *stdoutWriter:
		stream = s.to
	case *stdinReader:
		stream = s.from
	}
	if f, ok := stream.(*os.File); ok && term.IsTerminal(f.Fd()) {
		return f
	}
	return nil
}

// confirmsInOneLine reports whether a person reads the standard output, instead of a program.
func (a *App) confirmsInOneLine() bool { return !a.JSON() && (a.TerminalOut || IsTerminal(a.Out)) }
