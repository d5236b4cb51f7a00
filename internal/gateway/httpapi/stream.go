package httpapi

import (
	"context"
	"errors"
	"mime"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/printable"
)

// The media types of streams in JSON: one object per line, or server-sent events.
const (
	linesType  = "application/x-ndjson"
	eventsType = "text/event-stream"
)

// firstAccepted returns the first of the offered media types that appears in an Accept header, and
// its parameters. It returns "" if there is none.
func firstAccepted(accept string, offered ...string) (mediaType string, params map[string]string) {
	for part := range strings.SplitSeq(accept, ",") {
		if t, params, _ := mime.ParseMediaType(part); slices.Contains(offered, t) {
			return t, params
		}
	}
	return "", nil
}

// endMarker is the last line of a complete stream, if the client has requested it. A proxy that
// uses HTTP/1.0 hides the difference between a broken connection and the end of the body. No
// protobuf field can have the marker's name.
const endMarker = `{"@end":true}` + "\n"

// negotiateStream chooses the format of a streaming Connect call.
func (x *exchange) negotiateStream() {
	mediaType, params := firstAccepted(x.r.Header.Get("Accept"), framesType, linesType, eventsType)
	x.streamType = mediaType
	x.marksEnd = mediaType == framesType || params["end-marker"] == "true"
}

// serveStream invokes a streaming method and flushes each message to the client as it arrives. The
// callback `encode` converts a message to the bytes to send.
func (x *exchange) serveStream(
	method string, fill func(proto.Message) error, encode func(proto.Message) ([]byte, error),
) error {
	release, err := x.acquireStreamSlot(method)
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
		// Flush even if there was nothing to write, so that the client sees that the stream is
		// open.
		x.bodyStarted = true
		return x.control.Flush()
	})
}

// proxied reports whether the request appears to have come through a reverse proxy. An HTTP/1.0
// request counts as proxied, because nginx by default uses HTTP/1.0 and adds no forwarding header.
func (x *exchange) proxied() bool {
	h := x.r.Header
	return !x.r.ProtoAtLeast(1, 1) || h.Get("X-Forwarded-For") != "" || h.Get("Forwarded") != "" || h.Get("Via") != ""
}

// encodeStreamMessage encodes and frames one message of a streaming Connect call.
func (x *exchange) encodeStreamMessage(m proto.Message) ([]byte, error) {
	if x.streamType == framesType {
		return marshalFrame(m)
	}
	line, err := marshalLine(m)
	return x.frame("", line), err
}

// pollMethods are the unary methods that occupy their connection like a stream.
var pollMethods = map[string]bool{
	almanacv1.Events_Receive_FullMethodName:    true,
	almanacv1.Events_ReceiveAny_FullMethodName: true,
	almanacv1.Records_Await_FullMethodName:     true,
}

// watchMethods are the streams that can stay open for as long as their clients like.
var watchMethods = map[string]bool{
	almanacv1.KV_Watch_FullMethodName:       true,
	almanacv1.Events_Replay_FullMethodName:  true,
	almanacv1.Cluster_Routes_FullMethodName: true,
}

// acquireStreamSlot counts a long-running request against the limit Options.Streams. The caller
// must call the returned function when the request ends.
func (x *exchange) acquireStreamSlot(method string) (release func(), err error) {
	if method == almanacv1.Records_Await_FullMethodName || method == almanacv1.Records_AwaitAll_FullMethodName {
		// Callers must not exclude the workers that they wait for.
		return x.acquireSlot(&x.openAwaits, (x.opts.Streams+1)/2, "for the results of jobs")
	}
	// A worker gives up its slot after each poll, and a watch never does. Without a lower limit,
	// watches would end up with every slot.
	releaseWatch := func() {}
	if watchMethods[method] {
		releaseWatch, err = x.acquireSlot(&x.openWatches, x.opts.Streams-x.opts.Streams/4, "for watches and replays")
		if err != nil {
			return nil, err
		}
	}
	releaseStream, err := x.acquireSlot(&x.openStreams, x.opts.Streams, "including polls")
	if err != nil {
		releaseWatch()
		return nil, err
	}
	return func() {
		releaseStream()
		releaseWatch()
	}, nil
}

// acquireSlot increments a counter unless it has reached its limit. The error describes the counted
// streams with `scope`.
func (x *exchange) acquireSlot(open *atomic.Int64, limit int, scope string) (release func(), err error) {
	release = func() { open.Add(-1) }
	count := open.Add(1)
	if count > int64(limit) {
		release()
		if x.opts.OnStreamRejected != nil {
			x.opts.OnStreamRejected()
		}
		// A client that keeps retrying must not occupy the connections that are left for acks.
		x.w.Header().Set("Connection", "close")
		return nil, fault.New(fault.Busy,
			"%d streams are open over HTTP, %s, which is the limit of this node", limit, scope).
			WithRemedy("close some of them, use another node, or use gRPC on the node's client address")
	}
	return release, nil
}

// frame formats a line of JSON for the stream's media type. The first argument is an optional event
// name, which is used only for server-sent events.
func (x *exchange) frame(event string, line []byte) []byte {
	line = printable.JSON(line)
	switch x.streamType {
	case framesType: // Only the end of such a stream is in JSON.
		return lastFrame(line)
	case eventsType:
		if event != "" {
			event = "event: " + event + "\n"
		}
		return append([]byte(event+"data: "), append(line, '\n')...)
	default:
		return line
	}
}

// errLimitReached ends a stream once the client has received as many items as it requested.
var errLimitReached = errors.New("the stream has sent the requested number of items")

// stream invokes a server-streaming method. The callback `fill` populates the request. The callback
// `send` is called with each response message.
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
		// The HTTP status has already been sent, so report the error in a final line. It shows the
		// client that the stream is incomplete.
		line, _ := x.errorLine(err)
		_, _ = x.Write(x.frame("error", line))
		return nil
	}
	if err == nil && x.marksEnd {
		_, _ = x.Write(x.frame("end", []byte(endMarker))) // fails only if the client has disconnected
	}
	return err
}

// responseStream adapts an HTTP exchange to the grpc.ServerStream that a service handler expects.
type responseStream struct {
	*exchange
	grpc.ServerStream // always nil, so handlers must call only the methods defined below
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
func (a *responseStream) SendMsg(m any) (err error) {
	message := m.(proto.Message)
	if a.streamType != framesType {
		if message, err = decode(message); err != nil {
			return err
		}
	}
	err = a.send(message)
	a.clientDone = errors.Is(err, errLimitReached)
	return err
}

// decode returns a copy of m in which all fields are accessible. A service can attach some fields
// as raw protobuf bytes, so decode marshals the message and unmarshals it again.
func decode(m proto.Message) (proto.Message, error) {
	b, err := proto.Marshal(m)
	if err != nil {
		return nil, err
	}
	readable := m.ProtoReflect().New().Interface()
	return readable, proto.Unmarshal(b, readable)
}
