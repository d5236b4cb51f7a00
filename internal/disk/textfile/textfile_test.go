package textfile

import (
	"encoding/pem"
	"errors"
	"strings"
	"testing"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
)

func utf16(t *testing.T, text string, order unicode.Endianness, mark unicode.BOMPolicy) string {
	t.Helper()
	encoded, err := unicode.UTF16(order, mark).NewEncoder().String(text)
	if err != nil {
		t.Fatal(err)
	}
	return encoded
}

func TestDecodeFollowsByteOrderMark(t *testing.T) {
	const text = "für 😀\r\n"
	for file, want := range map[string]string{
		"":              "",
		"a":             "a",
		"\ufeff\ufffd":  "\ufffd",
		text:            text,
		"\ufeff" + text: text,
		utf16(t, text, unicode.LittleEndian, unicode.UseBOM): text,
		utf16(t, text, unicode.BigEndian, unicode.UseBOM):    text,
	} {
		if got, err := Decode([]byte(file)); err != nil || string(got) != want {
			t.Errorf("%q is decoded as %q, %v", file, got, err)
		}
	}
}

func TestDecodeRejectsOtherEncodings(t *testing.T) {
	for file, want := range map[string]error{
		"f\xfcr":                        errNotUTF8,
		"\ufefff\xfcr":                  errNotUTF8,
		"\ufeff\ufeffa":                 errInnerMark,
		"a\x00b\x00":                    errZeroBytes,
		"\x00a\x00b":                    errZeroBytes,
		"\xff\xfe\x00\x00a\x00\x00\x00": errZeroBytes, // UTF-32
		"\xff\xfea\x00b":                ErrDamaged,
		"\xff\xfe\x3d\xd8a\x00":         ErrDamaged,
	} {
		if got, err := Decode([]byte(file)); !errors.Is(err, want) {
			t.Errorf("%q is decoded as %q, %v", file, got, err)
		}
	}
}

func TestDecodePEMLosesNoBlock(t *testing.T) {
	const block = "-----BEGIN X-----\r\nYQ==\r\n-----END X-----\r\n"
	wide := utf16(t, block, unicode.LittleEndian, unicode.UseBOM)
	for file, want := range map[string]error{
		block + "# f\xfcr\n#-----BEGIN X-----\n" + block:       nil,
		"\ufeff" + strings.TrimSpace(block) + "\ufeff" + block: nil,
		wide + wide:        nil,
		block + wide:       errZeroBytes,
		wide + block:       errMixed,
		block + block[:25]: errBadBlock,
		block + strings.Replace(block, "YQ", "Y\u00a0Q", 1): errBadBlock,
	} {
		text, err := DecodePEM([]byte(file))
		if !errors.Is(err, want) {
			t.Errorf("%q: got %v, want %v", file, err, want)
		}
		_, rest := pem.Decode(text)
		if second, _ := pem.Decode(rest); err == nil && second == nil {
			t.Errorf("%q loses a block", file)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, s := range []string{"", "a", "\ufeffa", "\xff\xfea\x00", "\xfe\xff\xd8\x00", "\x00a\x00", "\xfc"} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, file []byte) {
		if text, err := Decode(file); err == nil && !utf8.Valid(text) {
			t.Errorf("%q is decoded as %q", file, text)
		}
		_, _ = DecodePEM(file)
	})
}
