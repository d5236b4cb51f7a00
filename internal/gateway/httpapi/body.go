package httpapi

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/printable"
)

const (
	// maxBody is the size limit of an HTTP body. It is large enough for the biggest request that a
	// node can be configured to accept, even in base64 encoding.
	maxBody = 34 << 20
	// chunkBytes sets a minimum speed for clients. A client must send or receive this many bytes
	// within Options.MaxWait.
	chunkBytes = 64 << 10
)

// byteOrderMark is the prefix that some Windows editors write at the start of a UTF-8 file.
var byteOrderMark = []byte("\ufeff")

// body reads an HTTP body that contains an encoded request message. The body may be larger than the
// request size limit, because the encoding adds overhead.
func (x *exchange) body() ([]byte, error) {
	return x.bodyUpTo(maxBody, func() error {
		return fault.New(fault.TooLarge, "the request is above the limit of %d bytes", x.opts.RequestBytes).
			WithRemedy("split the request")
	})
}

// content reads an HTTP body that holds a raw value or an event payload. It fails if the body is
// larger than `limit` bytes. The argument `kind` is "value" or "payload", and appears in error
// messages.
func (x *exchange) content(kind string, limit int) ([]byte, error) {
	return x.bodyUpTo(int64(limit), func() error {
		return fault.New(fault.TooLarge, "the %s is above the limit of %d bytes", kind, limit).
			WithRemedy("split the %s, or store it elsewhere and send a reference to it", kind)
	})
}

// bodyUpTo reads an HTTP body of at most `limit` bytes, and reserves memory as the data arrives.
//
// Many clients miss an error response that arrives while they are still sending. If the body is too
// large, bodyUpTo therefore reads and discards up to maxBody bytes before it fails. It fails
// immediately if the declared length exceeds maxBody.
func (x *exchange) bodyUpTo(limit int64, tooLarge func() error) ([]byte, error) {
	size := x.r.ContentLength // -1 if unknown
	if size > maxBody {
		return nil, tooLarge()
	}
	var b bytes.Buffer
	if size <= limit {
		b.Grow(int(max(size, 0)) + bytes.MinRead)
	}
	for read := int64(0); ; {
		_ = x.control.SetReadDeadline(time.Now().Add(x.opts.MaxWait))
		keep, to := max(size, read) <= limit, io.Discard
		if keep {
			to = &b
		}
		n, err := io.CopyN(to, x.r.Body, chunkBytes)
		if read += n; keep && read <= limit {
			if full := x.memory.Hold(int(n)); full != nil {
				return nil, full
			}
		}
		switch {
		case read > maxBody, err != nil && max(size, read) > limit:
			return nil, tooLarge()
		case errors.Is(err, io.EOF):
			_ = x.control.SetReadDeadline(time.Time{})
			return b.Bytes(), nil
		case err != nil:
			return nil, fault.Wrap(fault.Cancelled, err, "cannot read the request body")
		}
	}
}

// respond sends a response with a complete body.
func (x *exchange) respond(contentType string, status int, body []byte) {
	if contentType == "application/json" || contentType == linesType {
		body = printable.JSON(body)
	}
	h := x.w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Length", strconv.Itoa(len(body)))
	if status == http.StatusServiceUnavailable || status == http.StatusGatewayTimeout {
		// Behind a load balancer, only a new connection takes the retry to another node.
		h.Set("Connection", "close")
	}
	x.w.WriteHeader(status)
	_, _ = x.Write(body) // fails only if the client has disconnected
}

// Write implements io.Writer. It sends part of the response body, and renews the write deadline for
// each chunk.
func (x *exchange) Write(b []byte) (sent int, err error) {
	for sent < len(b) && err == nil {
		_ = x.control.SetWriteDeadline(time.Now().Add(x.opts.MaxWait))
		var n int
		n, err = x.w.Write(b[sent:min(sent+chunkBytes, len(b))])
		sent, x.bodyStarted = sent+n, true
	}
	return sent, err
}
