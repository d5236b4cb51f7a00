package values

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"sync"
)

// adapt prepares JSON for the decoder of a shape. It rewrites the forms of other languages, and
// refuses the values that the decoder would change. It leaves all other errors to the decoder.
func adapt(data []byte, s *shape, quoted bool) ([]byte, error) {
	if s.kind == kindOther && !s.notNull {
		return data, nil
	}
	a := adapters.Get().(*adapter)
	defer a.release()
	a.data = data
	a.input = *bytes.NewBuffer(data) // The decoder reads this type of reader without a copy.
	a.decoder.Reset(&a.input, decodeOptions)
	if err := a.value(s, quoted); err != nil {
		return nil, err
	}
	return a.applyEdits(), nil
}

// adapter reads one JSON value, and collects its edits.
type adapter struct {
	data    []byte
	input   bytes.Buffer
	decoder jsontext.Decoder
	edits   []edit
}

var adapters = sync.Pool{New: func() any { return new(adapter) }}

func (a *adapter) release() {
	a.data = nil
	a.input = bytes.Buffer{}
	a.decoder.Reset(&a.input)
	a.edits = nil
	adapters.Put(a)
}

// span is a range of offsets in the input.
type span struct{ start, end int }

// edit replaces a part of the input.
type edit struct {
	span
	text []byte
}

// spanOf locates the value that the decoder has just returned.
func (a *adapter) spanOf(last jsontext.Value) span {
	end := int(a.decoder.InputOffset())
	return span{end - len(last), end}
}

func (a *adapter) applyEdits() []byte {
	if len(a.edits) == 0 {
		return a.data
	}
	slices.SortFunc(a.edits, func(x, y edit) int { return cmp.Compare(x.start, y.start) })
	edited := make([]byte, 0, len(a.data))
	copied := 0
	for _, e := range a.edits {
		edited = append(edited, a.data[copied:e.start]...)
		edited = append(edited, e.text...)
		copied = e.end
	}
	return append(edited, a.data[copied:]...)
}

// refuse returns an error about the value that the decoder has just read.
func (a *adapter) refuse(format string, args ...any) error {
	err := fmt.Errorf(format, args...)
	if path := a.decoder.StackPointer(); path != "" {
		return fmt.Errorf("at %.200s, %w", path, err)
	}
	return err
}

// value reads the next value. If `quoted` is set, the decoder expects a number as text.
func (a *adapter) value(s *shape, quoted bool) error {
	switch next := a.decoder.PeekKind(); {
	case s.kind == kindInteger || s.kind == kindDuration || s.kind == kindFloat:
		return a.number(s, quoted)
	case s.notNull && next == 'n':
		if err := a.decoder.SkipValue(); err != nil {
			return err
		}
		return a.refuse("null is not a value of type %v; use *%[1]v if the value is optional", s.goType)
	case s.kind == kindPointer && next != 'n':
		return a.value(s.element, quoted)
	case s.kind == kindAny && next == '0':
		return a.number(s, false)
	case s.kind == kindAny && (next == '[' || next == '{'):
		return a.elements(s)
	case (s.kind == kindList && next == '[') || (s.kind == kindMap && next == '{'):
		return a.elements(s.element)
	case s.kind == kindStruct && next == '{':
		return a.object(s)
	}
	return a.decoder.SkipValue()
}

// elements reads an array or an object whose values all have one shape.
func (a *adapter) elements(element *shape) error {
	opening, err := a.decoder.ReadToken()
	hasNames := opening.Kind() == '{'
	for err == nil && a.hasMore() {
		if hasNames {
			if err := a.decoder.SkipValue(); err != nil {
				return err
			}
		}
		err = a.value(element, false)
	}
	if err == nil {
		_, err = a.decoder.ReadToken()
	}
	return err
}

// hasMore is also true before a syntax error, which the next read returns.
func (a *adapter) hasMore() bool {
	next := a.decoder.PeekKind()
	return next != ']' && next != '}'
}

var integerText = regexp.MustCompile(`^"(0|-?[1-9]\d*)"$`)

func (a *adapter) number(s *shape, quoted bool) error {
	raw, err := a.decoder.ReadValue()
	if err != nil {
		return err
	}
	var number []byte // in the form that the decoder expects without the option "string"
	switch found := raw.Kind(); {
	case found == 'n':
		return a.refuse("null is not a value of type %v; use *%[1]v if the number is optional", s.goType)
	case found == '0':
		if isRounded(raw, s) {
			return a.refuse("the type %v would round the integer %.40s; use an integer type", s.goType, raw)
		}
		if !quoted {
			return nil
		}
		number = raw
	case s.kind == kindInteger && !quoted && integerText.Match(raw):
		number = bytes.Clone(unquote(raw))
	case s.kind == kindDuration && found == '"' && !integerText.Match(raw):
		d, err := ParseDuration(string(unquote(raw)))
		if err != nil {
			return a.refuse("%w", err)
		}
		number = strconv.AppendInt(nil, int64(d), 10)
	default:
		return nil
	}
	if quoted {
		number = strconv.AppendQuote(nil, string(number))
	}
	a.edits = append(a.edits, edit{a.spanOf(raw), number})
	return nil
}

// isRounded reports whether a number is an integer that the shape's float cannot hold. An encoder
// writes a large float as its shortest digits, padded with zeros, so that form counts as exact.
func isRounded(number []byte, s *shape) bool {
	const alwaysExactDigits = 7
	if s.kind == kindInteger || s.kind == kindDuration {
		return false
	}
	if len(number) <= alwaysExactDigits || bytes.ContainsAny(number, ".eE") {
		return false
	}
	bits := 64
	if s.kind == kindFloat {
		bits = s.goType.Bits()
	}
	text := string(number)
	f, _ := strconv.ParseFloat(text, bits) // An overflow yields infinity, which differs too.
	return text != strconv.FormatFloat(f, 'f', -1, bits) && text != strconv.FormatFloat(f, 'f', 0, bits)
}

// unquote returns the text of a string that the decoder has validated.
func unquote(raw jsontext.Value) []byte {
	if bytes.IndexByte(raw, '\\') < 0 {
		return raw[1 : len(raw)-1]
	}
	text, _ := jsontext.AppendUnquote(nil, raw) // It replaces invalid UTF-8, as the decoder will.
	return text
}
