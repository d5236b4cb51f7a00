package grpcapi

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// The error for a rate-limited event carries the retry delay, both in gRPC and in the JSON of the
// HTTP API, and so does the status of a call.
func TestErrorsCarryRetryAfter(t *testing.T) {
	a := New(with(&routes{}, Options{Node: node{}}))
	f := fault.New(fault.RateLimited, "too fast")
	f.RetryAfterMS = 300
	m := a.message(f)
	text, err := protojson.Marshal(m)
	if err != nil || m.Detail.RetryAfterMs != 300 ||
		!strings.Contains(strings.ReplaceAll(string(text), " ", ""), `"retryAfterMs":"300"`) {
		t.Errorf("%s, %v", text, err)
	}
	if d := detail(t, a.status(f)); d.RetryAfterMs != 300 || d.Reason != "rate_limited" {
		t.Errorf("the status has %v", d)
	}
}
