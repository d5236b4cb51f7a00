package apimsg

import (
	"context"
	"math"
	"strconv"

	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// RecvLimitHeader is the metadata header in which a client declares its receive limit: the size, in
// bytes, of the largest message that it accepts.
//
// A gRPC client rejects messages above its receive limit, but gRPC does not reveal that limit to
// the server. The server therefore splits responses into messages below gRPC's default limit. For a
// response that cannot be split, the header matters:
//   - Without the header, the server sends the response whole, because the client may have raised
//     its limit.
//   - With the header, the server replaces a response above the declared limit with a descriptive
//     error. Other calls on the same stream continue.
const RecvLimitHeader = "almanac-max-receive-bytes"

// DefaultRecvLimit is the size of the largest message that gRPC clients accept by default, in
// bytes.
const DefaultRecvLimit = 4 << 20

// RecvLimit returns the receive limit that the client declared in RecvLimitHeader. A limit below
// DefaultRecvLimit is raised to that value. If the header is missing, RecvLimit returns math.MaxInt
// and false.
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
// `what` names the oversized object in the message, for example "an event".
func TooLarge(what string, size, limit int) *fault.Error {
	return fault.New(fault.TooLarge, "%s has %d bytes, which exceeds the client's receive limit of %d bytes",
		what, size, limit).
		WithRemedy("raise the client's maximum size of a received message (in Go: grpc.MaxCallRecvMsgSize), and "+
			"declare the new size in the header %s", RecvLimitHeader)
}
