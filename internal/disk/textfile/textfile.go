// Package textfile converts the files that users write to UTF-8. A file is in UTF-8, unless it
// starts with the byte order mark of UTF-16, as the redirected output of Windows PowerShell does.
// The package rejects other encodings instead of guessing them.
package textfile

import (
	"bytes"
	"encoding/pem"
	"errors"
	"io"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

const (
	byteOrderMark = "\ufeff"
	beginMarker   = "-----BEGIN"
)

// Remedy tells the user how to fix a file that this package rejects.
const Remedy = "save the file as UTF-8"

var (
	errNotUTF8   = errors.New("the text is not valid UTF-8")
	errZeroBytes = errors.New("the text contains zero bytes, as UTF-16 without a byte order mark does")
	errInnerMark = errors.New("the text contains a stray byte order mark, as concatenated files do")
	errMixed     = errors.New("the text mixes UTF-16 and UTF-8")
	errBadBlock  = errors.New("a PEM block is incomplete, or contains invalid characters")

	// ErrDamaged means that the conversion from UTF-16 has yielded the replacement character.
	ErrDamaged = errors.New("the text is not valid UTF-16, or contains the replacement character U+FFFD")
)

// NewReader returns a reader of the file's text, without its byte order mark. It passes invalid
// UTF-8 on unchanged, so that the caller can reject it.
func NewReader(file io.Reader) io.Reader {
	return transform.NewReader(file, unicode.BOMOverride(transform.Nop))
}

func convert(file []byte) []byte {
	text, _ := io.ReadAll(NewReader(bytes.NewReader(file))) // Neither reader can fail.
	return text
}

// Decode returns the text of a whole file.
func Decode(file []byte) ([]byte, error) {
	text := convert(file)
	if err := Check(text); err != nil {
		return nil, err
	}
	if !utf8.Valid(file) && bytes.ContainsRune(text, utf8.RuneError) {
		return nil, ErrDamaged
	}
	return text, nil
}

// Check rejects converted text, or a line of it, that comes from an unsupported encoding.
func Check(text []byte) error {
	switch {
	case bytes.IndexByte(text, 0) >= 0:
		return errZeroBytes
	case !utf8.Valid(text):
		return errNotUTF8
	case bytes.HasPrefix(text, []byte(byteOrderMark)):
		return errInnerMark
	}
	return nil
}

// DecodePEM returns the text of a file of certificates or keys. The comments between its blocks may
// be in any 8-bit encoding. It rejects a damaged block, which package pem would silently skip.
func DecodePEM(file []byte) ([]byte, error) {
	text := convert(file)
	if bytes.IndexByte(text, 0) >= 0 {
		return nil, errZeroBytes
	}
	// The conversion from UTF-16 would garble a block that was appended in UTF-8.
	if bytes.IndexByte(file, 0) >= 0 && bytes.Contains(file, []byte(beginMarker)) {
		return nil, errMixed
	}
	// A bundle is a concatenation of files, each of which may have a mark or lack its last newline.
	text = bytes.ReplaceAll(text, []byte(byteOrderMark), nil)
	text = bytes.ReplaceAll(text, []byte("----------BEGIN"), []byte("-----\n-----BEGIN"))

	unread := 0
	for line := range bytes.Lines(text) {
		if bytes.HasPrefix(line, []byte(beginMarker)) {
			unread++
		}
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		unread--
	}
	if unread > 0 {
		return nil, errBadBlock
	}
	return text, nil
}
