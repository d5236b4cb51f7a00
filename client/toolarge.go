package client

import "fmt"

// nodeMessageBytes is the largest message that a node's gRPC server accepts. The server rejects a
// larger message without reading it.
const nodeMessageBytes = 32 << 20

// explainTooLarge rewrites gRPC's error for an oversized request, so that it states the node's
// request limits. The original message is misleading, because it states gRPC's message size limit,
// which is higher.
func (e *Error) explainTooLarge() {
	var size, limit int
	_, err := fmt.Sscanf(e.Message, "grpc: received message larger than max (%d vs. %d)", &size, &limit)
	if err != nil || limit != nodeMessageBytes {
		return
	}
	e.Message = fmt.Sprintf("a request of %d bytes is too large: by default, a node accepts requests of up to 16 MiB "+
		"(--max-batch) and event payloads of up to 4 MiB (--max-payload)", size)
	e.Remedy = "split the request, or store large data elsewhere and send a reference to it"
}
