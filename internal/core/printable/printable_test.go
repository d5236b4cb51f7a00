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
		var out bytes.Buffer
		if err := json.NewEncoder(JSONWriter{&out}).Encode(text); err != nil || out.String() != want+"\n" {
			t.Errorf("%+q is encoded as %+q, want %+q: %v", text, out.String(), want, err)
		}
		var decoded string
		if err := json.Unmarshal(out.Bytes(), &decoded); err != nil || decoded != text {
			t.Errorf("%+q is decoded as %+q: %v", text, decoded, err)
		}
	}
}
