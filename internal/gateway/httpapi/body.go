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

// body reads an HTTP body that contains an encoded request message. The body may be larger than the
// request size limit, because the encoding adds overhead.
func (x *exchange) body() ([]byte, error) {
	return x.bodyUpTo(maxBody, func() error {
		return fault.New(fault.TooLarge, "the request is above the limit of %d bytes", x.opts.RequestBytes).
			WithRemedy("split the request")
	})
}

// plainUTF8 ends the remedy for a body that cannot be decoded.
const plainUTF8 = "use UTF-8 without a byte order mark"

// invalidBody shortens a decoder's error, which can quote a value that is as large as the request.
func invalidBody(expected string, cause error) *fault.Error {
	return fault.New(fault.Invalid, "the body is not a valid %s: %.200s", expected, cause.Error())
}

// content reads an HTTP body that holds a raw value or an event payload. It fails if the body is
// larger than `limit` bytes. The argument `kind` is "value" or "payload", and appears in error
// messages.
func (x *exchange) content(kind string, limit int) ([]byte, error) {
	x.isWrite = true
	return x.bodyUpTo(int64(limit), func() error {
		return fault.New(fault.TooLarge, "the %s is above the limit of %d bytes", kind, limit).
			WithRemedy("split the %s, or store it elsewhere and send a reference to it", kind)
	})
}

// bodyUpTo reads an HTTP body of at most `limit` bytes, and reserves memory as the data arrives.
func (x *exchange) bodyUpTo(limit int64, tooLarge func() error) ([]byte, error) {
	body, err := x.readBody(min(limit, maxBody), tooLarge)
	if err != nil && fault.KindOf(err) != fault.Cancelled {
		x.releaseMemory()
		x.discardBody()
	}
	return body, err
}

func (x *exchange) readBody(limit int64, tooLarge func() error) ([]byte, error) {
	size := x.r.ContentLength // -1 if unknown
	if size > limit {
		return nil, tooLarge()
	}
	if err := x.admitWrite(size); err != nil {
		return nil, err
	}
	var b bytes.Buffer
	b.Grow(int(max(size, 0)) + bytes.MinRead)
	for complete := false; !complete; {
		n, err := x.readChunk(&b)
		complete = errors.Is(err, io.EOF)
		if int64(b.Len()) > limit {
			return nil, tooLarge()
		}
		if err != nil && !complete {
			return nil, fault.Wrap(fault.Cancelled, err, "cannot read the request body")
		}
		if size < 0 { // The first chunk shows whether the body is large.
			size = assumedWriteBytes
			if complete {
				size = n
			}
			if err := x.admitWrite(size); err != nil {
				return nil, err
			}
		}
		if err := x.memory.Hold(int(n)); err != nil {
			return nil, err
		}
	}
	_ = x.control.SetReadDeadline(time.Time{})
	return b.Bytes(), nil
}

// admitWrite applies the server's writeLimiter if the request is a write.
func (x *exchange) admitWrite(bodyBytes int64) (err error) {
	if x.isWrite {
		x.write, err = x.writes.admit(bodyBytes)
	}
	return err
}

// discardBody reads the rest of a rejected request, unless it exceeds maxBody. Otherwise net/http
// would close the connection, and a client that is still sending would miss the error response. It
// could then not know that its request had no effect.
func (x *exchange) discardBody() {
	if x.r.ContentLength > maxBody {
		return
	}
	for range maxBody / chunkBytes {
		if _, err := x.readChunk(io.Discard); err != nil {
			return
		}
	}
}

// readChunk copies the next chunk of the body. It returns io.EOF if the body ends within the chunk.
func (x *exchange) readChunk(to io.Writer) (int64, error) {
	_ = x.control.SetReadDeadline(time.Now().Add(x.opts.MaxWait))
	return io.CopyN(to, x.r.Body, chunkBytes)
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
