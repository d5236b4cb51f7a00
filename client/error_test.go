package client

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Errors that gRPC generates, rather than a server, also have a remedy.
func TestErrorsWithoutDetailHaveARemedy(t *testing.T) {
	for code, reason := range map[codes.Code]Reason{
		codes.Unavailable: ReasonUnavailable, codes.ResourceExhausted: ReasonTooLarge,
		codes.Unimplemented: ReasonUnimplemented,
	} {
		if e := fromStatus(status.Error(code, "connection refused")); e.Reason != reason || e.Remedy == "" {
			t.Errorf("%v: %+v", code, e)
		}
	}
}
