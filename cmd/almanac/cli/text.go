package cli

import (
	"bytes"
	"errors"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
)

// DecodeText returns the content of a text file as UTF-8 without a byte-order mark. It also accepts
// UTF-16, because Windows PowerShell uses that encoding for redirected output, and Notepad offers
// it as "Unicode".
func DecodeText(b []byte) (string, error) {
	if order, ok := UTF16Order(b); ok {
		decoded, err := unicode.UTF16(order, unicode.UseBOM).NewDecoder().Bytes(b)
		if err != nil || len(b)%2 != 0 {
			return "", errNotText
		}
		b = decoded
	}
	if !utf8.Valid(b) {
		return "", errNotText
	}
	return string(bytes.TrimPrefix(b, []byte("\ufeff"))), nil
}

var errNotText = errors.New("the text is neither UTF-8 nor UTF-16")

// UTF16Order detects UTF-16 from the first bytes of a text. It returns the byte order, and whether
// the text is UTF-16. Without a byte-order mark, it checks whether one of the first two bytes is
// zero. That is always the case for an ASCII character in UTF-16.
func UTF16Order(start []byte) (unicode.Endianness, bool) {
	switch {
	case len(start) < 2:
	case start[0] == 0xff && start[1] == 0xfe, start[1] == 0:
		return unicode.LittleEndian, true
	case start[0] == 0xfe && start[1] == 0xff, start[0] == 0:
		return unicode.BigEndian, true
	}
	return unicode.LittleEndian, false
}
