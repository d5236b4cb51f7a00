//go:build e2e

package clients

import (
	"bufio"
	endian "encoding/binary" // This package has a variable named binary.
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
)

// faults decides which messages the proxies of one client lose. It counts instead of drawing random
// numbers, so that every run of a scenario meets every kind of fault.
type faults struct{ requests, messages, chunks atomic.Int64 }

// tunnel starts a lossy proxy for a node's gRPC address, and returns the proxy's address. It counts
// only small chunks, because otherwise no large message would get through.
func (f *faults) tunnel(t *testing.T, node string) string {
	return tunnel{
		node: func() string { return node },
		inspect: func(_ string, chunk []byte, _ bool) error {
			if len(chunk) < 1000 && f.chunks.Add(1)%100 == 0 {
				return errCut
			}
			return nil
		},
	}.start(t)
}

// proxy starts a lossy proxy for a node's HTTP address, and returns the proxy's address.
func (f *faults) proxy(t *testing.T, node string) string {
	transport := &http.Transport{DisableCompression: true, MaxIdleConnsPerHost: 32}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		turn := f.requests.Add(1) % 10
		if turn == 3 {
			panic(http.ErrAbortHandler) // closes the connection
		}
		forwarded := r.Clone(r.Context())
		forwarded.RequestURI, forwarded.URL.Scheme, forwarded.URL.Host = "", "http", node
		response, err := transport.RoundTrip(forwarded)
		if err != nil {
			http.Error(w, "the node is unreachable", http.StatusBadGateway)
			return
		}
		defer response.Body.Close()
		if turn == 8 {
			panic(http.ErrAbortHandler)
		}
		maps.Copy(w.Header(), response.Header)
		w.WriteHeader(response.StatusCode)
		switch contentType := response.Header.Get("Content-Type"); {
		case contentType == "application/x-ndjson":
			err = f.copyMessages(w, response.Body, readLine)
		case contentType == "application/x-protobuf-frames" && r.URL.Path != "/almanac.v1.KV/Stream":
			err = f.copyMessages(w, response.Body, readFrame)
		default:
			_, err = io.Copy(w, response.Body)
		}
		if err != nil {
			panic(http.ErrAbortHandler)
		}
	}))
	t.Cleanup(func() {
		server.CloseClientConnections()
		server.Close()
		transport.CloseIdleConnections()
	})
	return server.Listener.Addr().String()
}

func readLine(stream *bufio.Reader) ([]byte, error) { return stream.ReadBytes('\n') }

func readFrame(stream *bufio.Reader) ([]byte, error) {
	prefix, err := stream.Peek(4)
	if err != nil {
		return nil, err
	}
	const lastFrameBit = 1 << 31
	frame := make([]byte, 4+endian.BigEndian.Uint32(prefix)&^lastFrameBit)
	n, err := io.ReadFull(stream, frame)
	return frame[:n], err
}

// copyMessages forwards a stream, and fails in the middle of every fourth message.
func (f *faults) copyMessages(w http.ResponseWriter, stream io.Reader, read func(*bufio.Reader) ([]byte, error)) error {
	for messages := bufio.NewReader(stream); ; {
		message, err := read(messages)
		if err == nil && f.messages.Add(1)%4 == 0 {
			message, err = message[:len(message)/2], io.ErrUnexpectedEOF
		}
		_, _ = w.Write(message) // if the client has left, the next read fails
		_ = http.NewResponseController(w).Flush()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
	}
}
