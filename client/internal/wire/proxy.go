package wire

import "google.golang.org/grpc"

// ProxyBodyBytes is slightly less than nginx's default limit for a request body. All messages of a
// stream count as one body, and at the limit nginx may stop forwarding them without any error.
// Behind a proxy, the client therefore takes these precautions:
//   - The mux continues on a new stream before it reaches the limit.
//   - A call that exceeds the limit by itself is unary, so that the proxy can reject it.
//   - A subscription beyond the limit reconnects if its pings get no response. It does not do so in
//     advance, because the group would then give its jobs to other members.
const ProxyBodyBytes = 1<<20 - 1<<10

// MessageHeaderBytes is the size of the prefix that gRPC adds to each message.
const MessageHeaderBytes = 5

// ViaProxy waits for a stream's response headers, and looks for those that only proxies send.
func ViaProxy(stream grpc.ClientStream) bool {
	header, _ := stream.Header() // The next receive reports any error.
	return len(header["server"]) > 0 || len(header["date"]) > 0
}
