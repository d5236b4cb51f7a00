package client

import (
	"bytes"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// A child's result may be any bytes, and must not keep its parent from storing the outcomes.
func FuzzChunkOfOutcomes(f *testing.F) {
	f.Add([]byte(`{"a": 1}`))
	f.Add([]byte("not JSON"))
	f.Add(bytes.Repeat([]byte("1"), maxValueBytes))
	f.Fuzz(func(t *testing.T, result []byte) {
		chunk := encodeChunk([]*almanacv1.JobRecord{{Result: result}, {Result: result}})
		outcomes, err := decodeValue[[]childOutcome]("the chunk", chunk)
		if err != nil || len(outcomes) == 0 || len(chunk) > maxValueBytes {
			t.Errorf("a chunk of %d bytes has %d outcomes: %v", len(chunk), len(outcomes), err)
		}
	})
}
