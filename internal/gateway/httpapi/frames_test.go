package httpapi

import (
	"encoding/binary"
	"testing"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// scanFrames decodes a binary scan into its messages and the JSON of its last frame.
func scanFrames(t *testing.T, a answer) (messages []*almanacv1.ScanResponse, last string) {
	t.Helper()
	if a.Header.Get("Content-Type") != framesType || a.Header.Get("X-Accel-Buffering") != "no" {
		t.Fatalf("the response has the headers %v", a.Header)
	}
	rest := []byte(a.body)
	for rest[0] < 0x80 {
		end := 4 + binary.BigEndian.Uint32(rest)
		message := &almanacv1.ScanResponse{}
		if err := proto.Unmarshal(rest[4:end], message); err != nil {
			t.Fatal(err)
		}
		messages = append(messages, message)
		rest = rest[end:]
	}
	if length := binary.BigEndian.Uint32(rest); length != 0x8000_0000+uint32(len(rest)-4) {
		t.Errorf("the last frame has the length %#x, and %d bytes", length, len(rest)-4)
	}
	return messages, string(rest[4:])
}

func TestBinaryStreamEndsWithMarkerOrError(t *testing.T) {
	s := newServer(&store{}, Options{Streams: 1})
	const accept = "Accept: " + framesType

	messages, last := scanFrames(t, do(t, s, "POST", "/almanac.v1.KV/Scan", `{"keyspace":"empty"}`, isJSON, accept))
	if len(messages) != 1 || messages[0].Revision != 7 || last != endMarker {
		t.Errorf("a complete stream has %v, and ends with %q", messages, last)
	}

	messages, last = scanFrames(t, do(t, s, "POST", "/almanac.v1.KV/Scan", "{}", isJSON, accept))
	if len(messages) != 14 || string(messages[13].Kvs[1].Key) != "z" {
		t.Errorf("a failed stream has %v", messages)
	}
	if want := `{"error":"no quorum","reason":"unavailable","remedy":""}` + "\n"; last != want {
		t.Errorf("a failed stream ends with %q, want %q", last, want)
	}

	do(t, s, "POST", "/almanac.v1.KV/Scan", `{"limit":1}`, isJSON, accept).wants(t, 400, `"reason":"invalid_argument"`)
}

func TestStreamHasTheFirstAcceptedFormat(t *testing.T) {
	s := newServer(&store{}, Options{Streams: 1})
	for accept, want := range map[string]string{
		framesType + ", " + linesType + "; end-marker=true": framesType,
		linesType + ", " + framesType:                       linesType,
		"application/x-future, " + framesType + ";q=1":      framesType,
	} {
		a := do(t, s, "POST", "/almanac.v1.KV/Scan", `{"keyspace":"empty"}`, isJSON, "Accept: "+accept)
		if got := a.Header.Get("Content-Type"); got != want {
			t.Errorf("%s: the response has the type %s, want %s", accept, got, want)
		}
	}
}
