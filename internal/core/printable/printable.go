// Package printable escapes the characters that could change how a terminal or a log viewer
// displays the text around them.
package printable

import (
	"fmt"
	"io"
	"unicode"
	"unicode/utf8"
)

// JSON makes encoded JSON safe to display. JSON encoders escape only the C0 control characters.
// This function also escapes DEL, the C1 controls, the bidirectional controls, and the line and
// paragraph separators. These characters can occur only inside strings, so the result decodes to
// the same value. If there is nothing to escape, JSON returns its argument.
func JSON(encoded []byte) []byte {
	var escaped []byte
	copied := 0
	for i := 0; i < len(encoded); {
		if encoded[i] < unicode.MaxASCII {
			i++
			continue
		}
		r, size := utf8.DecodeRune(encoded[i:])
		if unicode.In(r, unicode.Cc, unicode.Bidi_Control, unicode.Zl, unicode.Zp) {
			escaped = fmt.Appendf(append(escaped, encoded[copied:i]...), `\u%04x`, r)
			copied = i + size
		}
		i += size
	}
	if escaped == nil {
		return encoded
	}
	return append(escaped, encoded[copied:]...)
}

// JSONWriter is a writer that escapes its data with [JSON] before passing it on. The caller must
// not split a UTF-8 character across two writes.
type JSONWriter struct{ To io.Writer }

// Write implements io.Writer.
func (w JSONWriter) Write(encoded []byte) (int, error) {
	if _, err := w.To.Write(JSON(encoded)); err != nil {
		return 0, err
	}
	return len(encoded), nil
}
