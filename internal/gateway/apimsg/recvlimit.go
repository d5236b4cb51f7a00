package apimsg

import (
	"context"
	"math"
	"strconv"

	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// RecvLimitHeader is the metadata header in which a client declares the size, in bytes, of the
// largest message that it accepts.
//
// A gRPC client rejects messages above its receive limit, which the server cannot see. Wherever
// possible, the server therefore splits responses into messages below the default limit. A response
// that cannot be split is sent whole, because the client may have raised its limit. If the client
// has declared a limit in this header, the server instead replaces a larger response by a
// descriptive error, and other calls on the same stream continue.
const RecvLimitHeader = "almanac-max-receive-bytes"

// DefaultRecvLimit is the size of the largest message that gRPC clients accept by default, in
// bytes.
const DefaultRecvLimit = 4 << 20

// RecvLimit returns the receive limit that the client declared in RecvLimitHeader, raised to at
// least DefaultRecvLimit. Without the header, declared is false and bytes is math.MaxInt.
func RecvLimit(ctx context.Context) (bytes int, declared bool, err error) {
	values := metadata.ValueFromIncomingContext(ctx, RecvLimitHeader)
	if len(values) == 0 {
		return math.MaxInt, false, nil
	}
	n, err := strconv.Atoi(values[0])
	if err != nil || n < 0 {
		return 0, false, fault.New(fault.Invalid, "the header %s has the invalid value %q", RecvLimitHeader, values[0]).
			WithRemedy("set the header to a number of bytes, or omit it")
	}
	return max(n, DefaultRecvLimit), true, nil
}

// TooLarge returns the error for a response that exceeds the client's receive limit. The argument
// what is the subject of the error message, such as "an event".
func TooLarge(what string, size, limit int) *fault.Error {
	return fault.New(fault.TooLarge, "%s has %d bytes, which exceeds the client's receive limit of %d bytes",
		what, size, limit).
		WithRemedy("raise the client's maximum size of a received message (in Go: grpc.MaxCallRecvMsgSize), and "+
			"declare the new size in the header %s", RecvLimitHeader)
}
