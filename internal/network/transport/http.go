package transport

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"net/http/httputil"
	"strings"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// When nodes communicate over HTTP, the dialing node sends a single request whose body never ends.
// The request is a POST to /almanac.peer.v1/messages/CLASS. Its Almanac-Peer header holds the
// node's handshake, in base64. The chunks of the request body carry the frames.
//
// The other node responds without waiting for the request to end. It puts its own handshake into
// the same header, and sends no body.
const (
	httpPreface = "POST" // the first bytes that the dialing node sends
	httpPath    = "/almanac.peer.v1/messages/"
	httpPeer    = "Almanac-Peer"
	maxHead     = 16 << 10 // maximum size in bytes of an HTTP request or response header
)

// httpStream sends frames to a peer in the chunked body of an HTTP request.
type httpStream struct {
	net.Conn
	buffer   *bufio.Writer // collects the parts of a chunk
	chunks   io.Writer
	response io.Reader
}

// Write implements io.Writer.
func (s *httpStream) Write(b []byte) (int, error) {
	n, err := s.chunks.Write(b)
	return n, errors.Join(err, s.buffer.Flush())
}

// Read implements io.Reader.
func (s *httpStream) Read(b []byte) (int, error) { return s.response.Read(b) }

func handshakeHTTP(conn net.Conn, addr string, ours handshake) (io.ReadWriteCloser, handshake, error) {
	_, err := fmt.Fprintf(conn, "%s %s%s HTTP/1.1\r\nHost: %s\r\n%s: %s\r\nContent-Type: application/octet-stream\r\n"+
		"Transfer-Encoding: chunked\r\n\r\n",
		httpPreface, httpPath, ours.class, addr, httpPeer, base64.StdEncoding.EncodeToString(ours.append(nil)))
	if err != nil {
		return nil, handshake{}, err
	}
	r := bufio.NewReader(io.LimitReader(conn, maxHead)) // no data is expected after the header
	response, err := http.ReadResponse(r, &http.Request{Method: http.MethodPost})
	if err != nil {
		return nil, handshake{}, fault.Wrap(fault.Unavailable, err, "%s did not respond to the HTTP request", addr).
			WithRemedy(
				"configure any proxy to stream requests instead of buffering them, and check that the peer supports " +
					"--peer-transport http")
	}
	theirs, err := readHeader(response.Header)
	if err != nil {
		return nil, handshake{}, notANode(addr, response)
	}
	w := bufio.NewWriterSize(conn, readBuffer)
	return &httpStream{
		Conn: conn, buffer: w, chunks: httputil.NewChunkedWriter(w), response: response.Body,
	}, theirs, nil
}

// notANode returns the error for a response that did not come from a node, such as the error page
// of a proxy.
func notANode(addr string, response *http.Response) error {
	page, _ := io.ReadAll(io.LimitReader(response.Body, 200))
	text := strings.Join(strings.Fields(string(page)), " ")
	return fault.New(fault.Unavailable, "%s responded with HTTP status %s instead of a node's handshake: %q",
		addr, response.Status, text).
		WithRemedy("check any proxies in front of the peer, and that the peer runs the same release")
}

// readHeader decodes the handshake from the HTTP header of a request or a response.
func readHeader(header http.Header) (handshake, error) {
	b, err := base64.StdEncoding.DecodeString(header.Get(httpPeer))
	if err != nil || len(b) == 0 {
		return handshake{}, fault.New(fault.Corrupt, "a request on the peer port has no valid header %s", httpPeer)
	}
	return readHandshake(bytes.NewReader(b))
}

// acceptHTTP handles a new connection from a peer that uses the HTTP transport. It reads the peer's
// request and responds to it.
func (t *Links) acceptHTTP(conn net.Conn, in *inbound) (handshake, io.Reader, error) {
	head := &io.LimitedReader{R: io.MultiReader(strings.NewReader(httpPreface), conn), N: maxHead}
	request, err := http.ReadRequest(bufio.NewReader(head))
	if err != nil {
		return handshake{}, nil, fault.Wrap(fault.Corrupt, err, "cannot parse an HTTP request on the peer port")
	}
	head.N = math.MaxInt64
	h, err := readHeader(request.Header)
	if err == nil && request.URL.Path != httpPath+h.class.String() {
		err = fault.New(fault.Corrupt, "a request on the peer port has the unexpected path %q", request.URL.Path)
	}
	if err != nil {
		return h, nil, errors.Join(err,
			respondHTTP(conn, http.StatusBadRequest, nil, "This port is for other nodes of the cluster."))
	}
	response, rejection := t.admit(&h, in)
	if rejection != nil {
		return h, nil, errors.Join(rejection, respondHTTP(conn, http.StatusForbidden, &response, response.reason))
	}
	return h, request.Body, respondHTTP(conn, http.StatusOK, &response, "")
}

// respondHTTP writes the response to a peer's request. If the argument `text` is empty, the
// response has a chunked body that stays open.
func respondHTTP(conn net.Conn, status int, ours *handshake, text string) error {
	var b bytes.Buffer
	fmt.Fprintf(&b, "HTTP/1.1 %d %s\r\n", status, http.StatusText(status))
	if ours != nil {
		fmt.Fprintf(&b, "%s: %s\r\n", httpPeer, base64.StdEncoding.EncodeToString(ours.append(nil)))
	}
	if text == "" {
		b.WriteString("Transfer-Encoding: chunked\r\n\r\n")
	} else {
		fmt.Fprintf(&b,
			"Content-Type: text/plain; charset=utf-8\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s\n",
			len(text)+1, text)
	}
	_, err := conn.Write(b.Bytes())
	return err
}
