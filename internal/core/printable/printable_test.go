package printable

import (
	"bytes"
	"encoding/json"
	"testing"
)

func TestJSONEscapesControlCharacters(t *testing.T) {
	for text, want := range map[string]string{
		"plain, gr\u00fcn, \u05d0, \U0001f469\u200d\U0001f4bb": "\"plain, gr\u00fcn, \u05d0, " +
			"\U0001f469\u200d\U0001f4bb\"",

		"a\u009b2Jb":               `"a\u009b2Jb"`,
		"\x7f\u0080\u0085\u009f":   `"\u007f\u0080\u0085\u009f"`,
		"\\\u202egpj.exe":          `"\\\u202egpj.exe"`,
		"\u061c\u200f\u2066\u2069": `"\u061c\u200f\u2066\u2069"`,
	} {
		encoded, err := json.Marshal(text)
		if got := string(JSON(encoded)); err != nil || got != want {
			t.Errorf("%+q is encoded as %+q, want %+q: %v", text, got, want, err)
		}
		var decoded string
		if err := json.Unmarshal(JSON(encoded), &decoded); err != nil || decoded != text {
			t.Errorf("%+q is decoded as %+q: %v", text, decoded, err)
		}
	}
}

func TestJSONWriterWritesOnlyASCII(t *testing.T) {
	const want = `"gr\u00fcn \\\u202e\u007f \ud83d\udc69"` + "\n"
	var out bytes.Buffer
	err := json.NewEncoder(JSONWriter{&out}).Encode("gr\u00fcn \\\u202e\x7f \U0001f469")
	if err != nil || out.String() != want {
		t.Errorf("got %+q, want %+q: %v", out.String(), want, err)
	}
}
