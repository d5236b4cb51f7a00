package cli

import (
	"encoding/json"
	"math"
	"strings"
	"testing"
)

func TestRecordJSON(t *testing.T) {
	r := &Record{}
	r.Str("s", "<a>\n\u2028").Bytes("b", []byte("ok")).Bytes("c", []byte{0xff}).Revision("r", 1<<63-1)
	r.Node("n", 0).Node("m", 4).List("l", nil).Flag("f", true).Float("x", 1.5, 3)
	line := string(r.appendJSON(nil))
	const want = `{"s":"<a>\n\u2028","b":"ok","c_base64":"/w==","r":9223372036854775807,"r_str":"9223372036854775807",` +
		`"n":null,"m":4,"l":[],"f":true,"x":1.500}` + "\n"
	if line != want {
		t.Errorf("got  %s\nwant %s", line, want)
	}
	if !json.Valid([]byte(line)) {
		t.Error("it is no JSON")
	}
}

func TestPrintable(t *testing.T) {
	for in, want := range map[string]string{
		"plain ü": "plain ü", "a\nb": `"a\nb"`, "\x1b[31m": `"\x1b[31m"`, "\xff": `"\xff"`, "": "",
	} {
		if got := Printable([]byte(in)); got != want {
			t.Errorf("%q: got %s, want %s", in, got, want)
		}
	}
}

func TestTables(t *testing.T) {
	records := []*Record{(&Record{}).Num("id", 1).Str("name", "first"), (&Record{}).Num("id", 22).Str("name", "x")}
	table := borderedTable(records)
	for _, text := range []string{"ID", "NAME", "22", "first", "╭"} {
		if !strings.Contains(table, text) {
			t.Errorf("no %q in\n%s", text, table)
		}
	}
}

func TestByteCount(t *testing.T) {
	for n, want := range map[uint64]string{
		0: "0 B", 1023: "1023 B", 1536: "1.5 KiB", 3 << 20: "3.0 MiB", 5 << 40: "5.0 TiB", 5 << 50: "5120.0 TiB",
	} {
		if got := ByteCount(n); got != want {
			t.Errorf("%d: got %s, want %s", n, got, want)
		}
	}
}

// A value that was not measured is null in JSON, and text output omits columns without any value.
func TestUnmeasuredValuesAreNullOrOmitted(t *testing.T) {
	none := math.NaN()
	records := []*Record{
		(&Record{}).Float("reads", 12, 0).Float("writes", none, 0).Float("ms", none, 1),
		(&Record{}).Float("reads", none, 0).Float("writes", 0, 0).Float("ms", none, 1),
	}
	if got := string(records[1].appendJSON(nil)); got != `{"reads":null,"writes":0,"ms":null}`+"\n" {
		t.Error(got)
	}
	if got := strings.Join(heads(DropEmpty(records)[0]), ","); got != "READS,WRITES" {
		t.Error(got)
	}
}

// A frame overwrites the previous one, and never exceeds the size of the terminal.
func TestFrame(t *testing.T) {
	if got, want := frame([]string{"wide line", "ok", "too much"}, 4,
		3), "\x1b[Hwide\x1b[K\nok\x1b[K\n\x1b[J"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
