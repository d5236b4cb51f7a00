package cli

import (
	"io"
	"strconv"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"
)

// escapingWriter shows control characters as text. Stored data can reach the terminal in any result
// or error, so all output passes through this writer unless a command asks for [Unescaped].
type escapingWriter struct {
	to io.Writer

	mu      sync.Mutex
	partial []byte // the start of a character that the next write completes
}

// Write implements io.Writer.
func (w *escapingWriter) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	text := append(w.partial, p...)
	end := max(0, len(text)-utf8.UTFMax)
	for utf8.FullRune(text[end:]) {
		end++
	}
	w.partial = text[end:]
	if _, err := io.WriteString(w.to, escapeControls(string(text[:end]))); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Unescaped returns a writer for App.Out or App.Err that lets escape sequences reach the terminal.
func Unescaped(stream io.Writer) io.Writer {
	if w, ok := stream.(*escapingWriter); ok {
		return w.to
	}
	return stream
}

// escapeControls replaces invalid UTF-8 and control characters, except for newlines and tabs, with
// their notation in Go.
func escapeControls(text string) string {
	var b strings.Builder
	for text != "" {
		r, size := utf8.DecodeRuneInString(text)
		character := text[:size]
		control := r != '\n' && r != '\t' && unicode.In(r, unicode.Cc, unicode.Bidi_Control, unicode.Zl, unicode.Zp)
		if control || !utf8.ValidString(character) {
			character = strings.Trim(strconv.Quote(character), `"`)
		}
		b.WriteString(character)
		text = text[size:]
	}
	return b.String()
}
