package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/printable"
)

// etcdStream adapts an HTTP exchange to a gRPC stream. The request body is a sequence of JSON
// objects, and each chunk of the response is one line.
type etcdStream struct {
	*exchange
	grpc.ServerStream // always nil, so handlers must call only the methods defined below

	// A handler may receive on a goroutine that outlives it, but net/http forbids that.
	receiving sync.Mutex
	next      func(proto.Message) error // decodes a request; nil once the body or the handler has ended
}

func (g *EtcdGateway) stream(x *exchange, method string, handler stream) error {
	s, maxBytes := &etcdStream{exchange: x}, int64(4*g.opts.KeyBytes+4<<10) // two keys in base64
	// Without a length, the client may wait for responses before it sends more requests.
	duplex := handler.clientStreams && x.r.ContentLength < 0
	switch {
	case !handler.clientStreams:
		s.next = func(to proto.Message) error {
			defer x.memory.Leave() // streams have their own memory budget
			return x.receiveEtcd(to)
		}
	case duplex:
		_ = x.control.EnableFullDuplex()
		if x.r.ProtoMajor == 1 { // the response may end in the middle of the request body
			x.w.Header().Set("Connection", "close")
		}
		s.next = decodeEtcdRequests(x.r.Body, maxBytes)
		x.memory.Leave() // streams have their own memory budget
	default:
		body, err := x.etcdBody()
		if err != nil {
			return err
		}
		s.next = decodeEtcdRequests(bytes.NewReader(body), maxBytes)
	}
	x.w.Header().Set("Content-Type", "application/json")
	x.w.Header().Set("X-Accel-Buffering", "no") // Otherwise nginx holds messages back until its buffer is full.
	info := &grpc.StreamServerInfo{FullMethod: method, IsClientStream: handler.clientStreams, IsServerStream: true}
	if err := g.opts.Stream(handler.service, s, info, g.opts.Admission.Stream(method, handler.handle)); err != nil {
		s.fail(err) // first, because interrupting the read cancels the request's context
	}
	if duplex {
		_ = x.control.SetReadDeadline(time.Unix(1, 0))
	}
	s.receiving.Lock()
	defer s.receiving.Unlock()
	s.next = nil
	return nil
}

// Context implements grpc.ServerStream.
func (s *etcdStream) Context() context.Context { return s.r.Context() }

// RecvMsg implements grpc.ServerStream.
func (s *etcdStream) RecvMsg(to any) error {
	s.receiving.Lock()
	defer s.receiving.Unlock()
	if s.next == nil {
		return io.EOF
	}
	switch err := s.next(to.(proto.Message)); {
	case errors.Is(err, io.EOF):
		s.next = nil
		s.memory.Leave() // streams have their own memory budget
		return io.EOF
	case err != nil:
		return s.opts.Status(s.r.Context(), err)
	}
	return nil
}

// decodeEtcdRequests returns a function that decodes the next request of a body, or returns io.EOF.
func decodeEtcdRequests(body io.Reader, maxBytes int64) func(proto.Message) error {
	limited := &io.LimitedReader{R: body}
	requests := json.NewDecoder(limited)
	return func(to proto.Message) error {
		var request json.RawMessage
		limited.N = maxBytes
		switch err := requests.Decode(&request); {
		case err == nil:
			return unmarshalEtcd(request, to)
		case limited.N == 0:
			return fault.New(fault.TooLarge, "a request in a stream is above the limit of %d bytes", maxBytes)
		case errors.Is(err, io.EOF):
			return io.EOF
		default:
			return fault.Wrap(fault.Invalid, err, "the body is not a sequence of JSON objects")
		}
	}
}

// SendMsg implements grpc.ServerStream.
func (s *etcdStream) SendMsg(m any) error {
	line, err := marshalEtcd(`{"result":`, m.(proto.Message), "}\n")
	if err != nil {
		return err
	}
	return s.sendChunk(line)
}

// sendChunk sends a line with a single write, because clients decode each chunk separately.
// Admission control closes a connection that does not read. In HTTP/2, which has no chunks, a
// single stream can stall, so its writes have deadlines.
func (s *etcdStream) sendChunk(line []byte) error {
	to := io.Writer(s.w)
	if s.bodyStarted = true; s.r.ProtoMajor > 1 {
		to = s.exchange
		defer func() { _ = s.control.SetWriteDeadline(time.Time{}) }()
	}
	if _, err := to.Write(printable.JSON(line)); err != nil {
		return err
	}
	return s.control.Flush()
}

// fail sends the error that has ended the stream.
func (s *etcdStream) fail(err error) {
	type streamError struct {
		GRPCCode codes.Code `json:"grpc_code"`
		HTTPCode int        `json:"http_code"`
		Code     codes.Code `json:"code"`
		Message  string     `json:"message"`
	}
	st, code := s.statusOf(err)
	if !s.bodyStarted {
		s.w.WriteHeader(code.http)
	}
	line, _ := json.Marshal(map[string]streamError{"error": {st.Code(), code.http, st.Code(), st.Message()}})
	_ = s.control.SetWriteDeadline(time.Now().Add(s.opts.MaxWait))
	_ = s.sendChunk(append(line, '\n')) // fails only if the client has disconnected
}
