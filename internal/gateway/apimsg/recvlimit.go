package apimsg

import (
	"context"
	"math"
	"strconv"

	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// A client of gRPC refuses messages above its own limit, which the server does not see. So the
// server cuts what it can cut into messages below the default limit. An answer that cannot be cut
// goes to clients that may have raised their limit, unless they say in this header how many bytes
// they take. Then the server refuses a larger answer with a sentence that helps, and other calls on
// the same stream go on.
const RecvLimitHeader = "almanac-max-receive-bytes"

// DefaultRecvLimit is the largest message that clients of gRPC take by default, in bytes.
const DefaultRecvLimit = 4 << 20

// RecvLimit returns the size of the largest message that a client says it takes, and at least the
// default. said is false if it has not said anything.
func RecvLimit(ctx context.Context) (bytes int, declared bool, err error) {
	values := metadata.ValueFromIncomingContext(ctx, RecvLimitHeader)
	if len(values) == 0 {
		return math.MaxInt, false, nil
	}
	n, err := strconv.Atoi(values[0])
	if err != nil || n < 0 {
		return 0, false, fault.New(fault.Invalid, "the header %s is %q", RecvLimitHeader, values[0]).
			WithRemedy("set it to a number of bytes, or leave it out")
	}
	return max(n, DefaultRecvLimit), true, nil
}

// TooLarge is the fault of an answer that its client would not take.
func TooLarge(what string, size, limit int) *fault.Error {
	return fault.New(fault.TooLarge, "%s has %d bytes, and the client takes messages of %d", what, size, limit).
		WithRemedy("raise the client's maximum size of a received message (in Go: grpc.MaxCallRecvMsgSize) and its "+
			"header %s", RecvLimitHeader)
}
