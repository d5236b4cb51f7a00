package cli

import "testing"

func TestRecordEscapesControlCharactersInJSON(t *testing.T) {
	const text = "a\u009b\u202eb"
	r := (&Record{}).Str("s", text).Bytes("b", []byte(text)).Texts("t", []string{text}, " ")
	const want = `{"s":"a\u009b\u202eb","b":"a\u009b\u202eb","t":["a\u009b\u202eb"]}` + "\n"
	if got := string(r.appendJSON(nil)); got != want {
		t.Errorf("got %+q", got)
	}
}
