// Package printable escapes the characters that could change how a terminal or a log viewer
// displays the text around them.
package printable

import (
	"fmt"
	"io"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// JSON makes encoded JSON safe to display. JSON encoders escape only the C0 control characters.
// This function also escapes DEL, the C1 controls, the bidirectional controls, and the line and
// paragraph separators. These characters can occur only inside strings, so the result decodes to
// the same value. If there is nothing to escape, JSON returns its argument.
func JSON(encoded []byte) []byte {
	return escape(encoded, func(r rune) bool {
		return unicode.In(r, unicode.Cc, unicode.Bidi_Control, unicode.Zl, unicode.Zp)
	})
}

// ASCIIJSON is like [JSON], but escapes every character outside ASCII. The result also survives a
// program that decodes it in another character set, as the shells of Windows do.
func ASCIIJSON(encoded []byte) []byte { return escape(encoded, func(rune) bool { return true }) }

// escape escapes the characters from DEL upwards that `selected` accepts.
func escape(encoded []byte, selected func(rune) bool) []byte {
	var escaped []byte
	copied := 0
	for i := 0; i < len(encoded); {
		if encoded[i] < unicode.MaxASCII {
			i++
			continue
		}
		r, size := utf8.DecodeRune(encoded[i:])
		if selected(r) {
			escaped = append(escaped, encoded[copied:i]...)
			for _, unit := range utf16.AppendRune(nil, r) {
				escaped = fmt.Appendf(escaped, `\u%04x`, unit)
			}
			copied = i + size
		}
		i += size
	}
	if escaped == nil {
		return encoded
	}
	return append(escaped, encoded[copied:]...)
}

// JSONWriter is a writer that escapes its data with [ASCIIJSON] before passing it on. The caller
// must not split a UTF-8 character across two writes.
type JSONWriter struct{ To io.Writer }

// Write implements io.Writer.
func (w JSONWriter) Write(encoded []byte) (int, error) {
	if _, err := w.To.Write(ASCIIJSON(encoded)); err != nil {
		return 0, err
	}
	return len(encoded), nil
}
