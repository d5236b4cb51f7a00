package httpapi

import (
	"context"
	"errors"
	"mime"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/printable"
)

// The forms of a stream, by media type: a JSON object a line, or server-sent events.
const (
	linesType  = "application/x-ndjson"
	eventsType = "text/event-stream"
)

// acceptedStreamType returns the form in which the client wants streams; empty if it names none.
func acceptedStreamType(accept string) string {
	for part := range strings.SplitSeq(accept, ",") {
		if t, _, _ := mime.ParseMediaType(part); t == linesType || t == eventsType {
			return t
		}
	}
	return ""
}

// serveStream answers a call with the messages of its stream, as they come. encode returns what the
// client reads of each.
func (x *exchange) serveStream(
	method string, fill func(proto.Message) error, encode func(proto.Message) ([]byte, error),
) error {
	release, err := x.acquireStreamSlot()
	if err != nil {
		return err
	}
	defer release()
	x.w.Header().Set("Content-Type", x.streamType)
	x.w.Header().Set("Cache-Control", "no-store")
	x.w.Header().Set("X-Accel-Buffering", "no") // Otherwise nginx holds messages back until its buffer is full.
	return x.stream(method, fill, func(m proto.Message) error {
		b, err := encode(m)
		if err != nil {
			return err
		}
		if _, err := x.Write(b); err != nil {
			return err
		}
		x.bodyStarted = true // also with nothing to write: the client sees that the stream is open
		return x.control.Flush()
	})
}

// proxied reports whether the request seems to have passed a reverse proxy. By default, nginx adds
// no header, but it uses HTTP/1.0.
func (x *exchange) proxied() bool {
	h := x.r.Header
	return !x.r.ProtoAtLeast(1, 1) || h.Get("X-Forwarded-For") != "" || h.Get("Forwarded") != "" || h.Get("Via") != ""
}

// encodeStreamMessage encodes a message of Connect's protocol.
func (x *exchange) encodeStreamMessage(m proto.Message) ([]byte, error) {
	line, err := marshalLine(m)
	return x.frame("", line), err
}

// acquireStreamSlot lets a request keep its connection for long, until it calls leave.
func (x *exchange) acquireStreamSlot() (release func(), err error) {
	release = func() { x.openStreams.Add(-1) }
	if x.openStreams.Add(1) > int64(x.opts.Streams) {
		release()
		return nil, fault.New(fault.Busy, "%d streams are open over HTTP, which is all that this node allows",
			x.opts.Streams).
			WithRemedy("close streams, ask another node, or use gRPC, at the client address")
	}
	return release, nil
}

// frame returns a line of JSON as the client reads it.
func (x *exchange) frame(event string, line []byte) []byte {
	line = printable.JSON(line)
	if x.streamType != eventsType {
		return line
	}
	if event != "" {
		event = "event: " + event + "\n"
	}
	return append([]byte(event+"data: "), append(line, '\n')...)
}

// errLimitReached ends a stream of which the client wants no more.
var errLimitReached = errors.New("the client wants no more")

// stream makes a call that answers with a stream. fill fills in the request, and send gets each
// message.
func (x *exchange) stream(method string, fill, send func(proto.Message) error) error {
	s := x.streams[method]
	to := &responseStream{exchange: x, fill: fill, send: send}
	info := &grpc.UnaryServerInfo{Server: s.service, FullMethod: method}
	_, err := x.opts.Unary(x.r.Context(), nil, info, func(context.Context, any) (any, error) {
		if err := s.handle(s.service, to); !to.clientDone {
			return nil, err
		}
		return nil, nil
	})
	if err != nil && x.bodyStarted {
		// The status has been sent. So the last line says that something is missing.
		line, _ := x.errorLine(err)
		_, _ = x.Write(x.frame("error", line))
		return nil
	}
	return err
}

// responseStream is the stream of a call, as its service sees it.
type responseStream struct {
	*exchange
	grpc.ServerStream // has no other methods than these
	fill, send        func(proto.Message) error
	clientDone        bool
}

// Context implements grpc.ServerStream.
func (a *responseStream) Context() context.Context { return a.r.Context() }

// RecvMsg implements grpc.ServerStream.
func (a *responseStream) RecvMsg(to any) error {
	if err := a.fill(to.(proto.Message)); err != nil {
		return a.opts.Status(a.r.Context(), err)
	}
	return nil
}

// SendMsg implements grpc.ServerStream.
func (a *responseStream) SendMsg(m any) error {
	readable, err := decode(m.(proto.Message))
	if err != nil {
		return err
	}
	err = a.send(readable)
	a.clientDone = errors.Is(err, errLimitReached)
	return err
}

// decode returns a message whose fields can be read. The service may have encoded some itself.
func decode(m proto.Message) (proto.Message, error) {
	b, err := proto.Marshal(m)
	if err != nil {
		return nil, err
	}
	readable := m.ProtoReflect().New().Interface()
	return readable, proto.Unmarshal(b, readable)
}
