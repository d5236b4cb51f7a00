package client

import (
	"bytes"
	"encoding/json"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/client/internal/workflow"
)

// A child's result may be any bytes, and must not keep its parent from storing the outcome.
func FuzzChildResult(f *testing.F) {
	f.Add([]byte(`{"a": 1}`))
	f.Add([]byte("not JSON"))
	f.Add(bytes.Repeat([]byte("1"), maxValueBytes))
	f.Fuzz(func(t *testing.T, value []byte) {
		result := childResult(&almanacv1.JobRecord{Status: almanacv1.JobStatus_JOB_STATUS_SUCCEEDED, Result: value})
		if len(result.Value) == 0 {
			return
		}
		_, err := decodeValue[json.RawMessage](values.Strict, "the result", result.Value)
		if err != nil || len(result.Value) > workflow.MaxValueBytes {
			t.Errorf("the stored result has %d bytes: %v", len(result.Value), err)
		}
	})
}
