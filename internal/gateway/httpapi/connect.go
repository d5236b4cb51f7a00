package httpapi

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"mime"
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// codecs are the encodings of messages, by media type.
var codecs = map[string]struct {
	marshal   func(proto.Message) ([]byte, error)
	unmarshal func([]byte, proto.Message) error
}{
	"application/json":  {marshalLine, unmarshalJSON},
	"application/proto": {proto.Marshal, proto.Unmarshal},
}

// marshalLine encodes a message as a line of JSON, for terminals.
func marshalLine(m proto.Message) ([]byte, error) {
	b, err := protojson.Marshal(m)
	return append(b, '\n'), err
}

// unmarshalJSON decodes a message, and ignores a byte-order mark before it.
func unmarshalJSON(b []byte, m proto.Message) error {
	return protojson.Unmarshal(bytes.TrimPrefix(b, byteOrderMark), m)
}

// connect answers a call of Connect's protocol: https://connectrpc.com/docs/protocol
// Streams have a simpler form than there, which is for programs without a client of Connect.
func (x *exchange) connect() error {
	method, h := x.r.URL.Path, x.r.Header
	if s, ok := x.streams[method]; ok && !s.clientStreams {
		x.streamType = acceptedStreamType(h.Get("Accept"))
	}
	if _, ok := x.calls[method]; !ok && x.streamType == "" {
		return x.unknownMethodError(method)
	}
	if err := x.allow(http.MethodPost); err != nil {
		return err
	}
	contentType, _, _ := mime.ParseMediaType(h.Get("Content-Type"))
	codec, ok := codecs[contentType]
	if !ok {
		x.w.Header().Set("Accept-Post", "application/json, application/proto")
		return httpError{http.StatusUnsupportedMediaType, fault.New(fault.Invalid, "the content type is %q", contentType).
			WithRemedy("send JSON, with the header Content-Type: application/json")}
	}
	if e := h.Get("Content-Encoding"); e != "" && e != "identity" {
		x.w.Header().Set("Accept-Encoding", "identity")
		return fault.New(fault.Unimplemented, "the body is compressed with %q", e).WithRemedy("send it uncompressed")
	}
	if v := h.Get("Connect-Protocol-Version"); v != "" && v != "1" {
		return fault.New(fault.Invalid, "version %q of Connect's protocol is unknown", v).WithRemedy("use version 1")
	}
	if ms := h.Get("Connect-Timeout-Ms"); ms != "" {
		n, err := strconv.ParseUint(ms, 10, 64)
		if err != nil || len(ms) > 10 {
			return fault.New(fault.Invalid, "the header Connect-Timeout-Ms is %q",
				ms).WithRemedy("give milliseconds, in at most ten digits")
		}
		ctx, cancel := context.WithTimeout(x.r.Context(), time.Duration(n)*time.Millisecond)
		defer cancel()
		x.r = x.r.WithContext(ctx)
	}
	fill := func(to proto.Message) error {
		body, err := x.body()
		if err != nil {
			return err
		}
		if err := codec.unmarshal(body, to); err != nil {
			return fault.Wrap(fault.Invalid, err, "the body is no %s", to.ProtoReflect().Descriptor().FullName()).
				WithRemedy("see the .proto files in api/almanac/v1; in JSON, bytes are in base64")
		}
		return nil
	}
	if x.streamType != "" {
		return x.serveStream(method, fill, x.encodeStreamMessage)
	}
	reply, err := x.call(method, fill)
	if err != nil {
		return err
	}
	body, err := codec.marshal(reply)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "the call was done, and its answer does not encode")
	}
	x.respond(contentType, http.StatusOK, body)
	return nil
}

// unknownMethodError returns the error for a method that can't be called.
func (x *exchange) unknownMethodError(method string) error {
	f := fault.New(fault.Unimplemented, "there is no call %s",
		method).WithRemedy("see the .proto files in api/almanac/v1")
	if s, ok := x.streams[method]; ok && s.clientStreams {
		f = fault.New(fault.Unimplemented, "%s is a stream in both directions",
			method).WithRemedy("use gRPC, at the client address")
	} else if ok {
		f = fault.New(fault.Unimplemented, "%s answers with a stream", method).
			WithRemedy("use gRPC, at the client address, or send the header Accept: %s, or %s", linesType, eventsType)
	}
	return httpError{http.StatusNotFound, f}
}

// failConnect answers with an error as Connect's clients read it.
func (x *exchange) failConnect(err error) {
	type detail struct {
		Type  string          `json:"type"`
		Value string          `json:"value"`
		Debug json.RawMessage `json:"debug,omitempty"`
	}
	s, code := x.statusOf(err)
	body := struct {
		Code    string   `json:"code"`
		Message string   `json:"message"`
		Details []detail `json:"details,omitempty"`
	}{Code: code.name, Message: s.Message()}
	for _, d := range s.Proto().GetDetails() {
		var readable []byte // for people
		if m, err := d.UnmarshalNew(); err == nil {
			readable, _ = protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
		}
		_, name, _ := strings.Cut(d.GetTypeUrl(), "/")
		body.Details = append(body.Details,
			detail{Type: name, Value: base64.RawStdEncoding.EncodeToString(d.GetValue()), Debug: readable})
	}
	encoded, _ := json.Marshal(body) // strings always encode
	x.respond("application/json", code.http, append(encoded, '\n'))
}
