package httpapi

import (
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
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/protodecode"
)

// codecs maps each supported media type to its message encoding.
var codecs = map[string]struct {
	marshal   func(proto.Message) ([]byte, error)
	admit     func(*admission.Call, []byte, proto.Message, func() bool) error
	unmarshal func([]byte, proto.Message) error
}{
	"application/json":  {marshalLine, admitJSON, unmarshalJSON},
	"application/proto": {proto.Marshal, (*admission.Call).AdmitBody, protodecode.Unmarshal},
}

// marshalLine encodes a message as JSON with a trailing newline, so that it prints well in a
// terminal.
func marshalLine(m proto.Message) ([]byte, error) {
	b, err := protojson.Marshal(m)
	return append(b, '\n'), err
}

func admitJSON(c *admission.Call, b []byte, _ proto.Message, trusted func() bool) error {
	return c.AdmitJSON(b, trusted)
}

// trusted reports whether the request may take more memory than one without credentials.
func (x *exchange) trusted() bool { return x.opts.Admitted != nil && x.opts.Admitted(x.r.Context()) }

// connect serves a call in the Connect protocol (https://connectrpc.com/docs/protocol). Streaming
// responses use a simpler format than Connect specifies, so that programs without a Connect client
// can read them.
func (x *exchange) connect() error {
	method, h := x.r.URL.Path, x.r.Header
	if s, ok := x.streams[method]; ok && !s.clientStreams {
		x.negotiateStream()
	}
	batch := isBatch(x.r) && x.streams[method].clientStreams
	if _, ok := x.calls[method]; !ok && x.streamType == "" && !batch {
		return x.unknownMethodError(method)
	}
	if err := x.allow(http.MethodPost); err != nil {
		return err
	}
	contentType, _, _ := mime.ParseMediaType(h.Get("Content-Type"))
	codec, ok := codecs[contentType]
	if !ok {
		x.w.Header().Set("Accept-Post", "application/json, application/proto")
		return httpError{http.StatusUnsupportedMediaType,
			fault.New(fault.Invalid, "the content type %q is not supported", contentType).
				WithRemedy("send JSON, with the header Content-Type: application/json")}
	}
	if e := h.Get("Content-Encoding"); e != "" && e != "identity" {
		x.w.Header().Set("Accept-Encoding", "identity")
		return fault.New(fault.Unimplemented, "the content encoding %q is not supported",
			e).WithRemedy("send the body uncompressed")
	}
	if v := h.Get("Connect-Protocol-Version"); v != "" && v != "1" {
		return fault.New(fault.Invalid, "version %q of the Connect protocol is not supported",
			v).WithRemedy("use version 1")
	}
	if ms := h.Get("Connect-Timeout-Ms"); ms != "" {
		n, err := strconv.ParseUint(ms, 10, 64)
		if err != nil || len(ms) > 10 {
			return fault.New(fault.Invalid, "invalid value %q for the header Connect-Timeout-Ms",
				ms).WithRemedy("use a number of milliseconds with at most ten digits")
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
		if err := codec.admit(x.memory, body, to, x.trusted); err != nil {
			return err
		}
		if err := codec.unmarshal(body, to); err != nil {
			return invalidBody(string(to.ProtoReflect().Descriptor().FullName()), err).
				WithRemedy("see the .proto files in api/almanac/v1; in JSON, bytes are in base64; " + plainUTF8)
		}
		return nil
	}
	if batch {
		return x.serveBatch(fill)
	}
	if x.streamType != "" {
		return x.serveStream(method, fill, x.encodeStreamMessage)
	}
	if pollMethods[method] {
		release, err := x.acquireStreamSlot(method)
		if err != nil {
			return err
		}
		defer release()
	}
	reply, err := x.invoke(method, fill)
	if err != nil {
		return err
	}
	body, err := codec.marshal(reply)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "the call succeeded, but its response cannot be encoded")
	}
	x.respond(contentType, http.StatusOK, body)
	return nil
}

// unknownMethodError returns the error for a method that cannot be called. Either the method does
// not exist, or it is a streaming method that this kind of HTTP request does not support.
func (x *exchange) unknownMethodError(method string) error {
	f := fault.New(fault.Unimplemented, "unknown method %s",
		method).WithRemedy("see the .proto files in api/almanac/v1")
	if s, ok := x.streams[method]; ok && s.clientStreams {
		f = fault.New(fault.Unimplemented, "%s is a bidirectional stream, which the HTTP API does not support",
			method).WithRemedy("use gRPC on the node's client address")
	} else if ok {
		f = fault.New(fault.Unimplemented,
			"%s returns a stream, but the request's Accept header does not allow a streaming response",
			method).
			WithRemedy("use gRPC on the node's client address, or send the header Accept: %s or %s",
				linesType, eventsType)
	}
	return httpError{http.StatusNotFound, f}
}

// failConnect responds with an error in the Connect protocol's format, extended by errorFields.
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
		errorFields
	}{Code: code.name, Message: s.Message(), errorFields: x.describe(s)}
	for _, d := range s.Proto().GetDetails() {
		var readable []byte // human-readable copy of the detail
		if m, err := d.UnmarshalNew(); err == nil {
			readable, _ = protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
		}
		_, name, _ := strings.Cut(d.GetTypeUrl(), "/")
		body.Details = append(body.Details,
			detail{Type: name, Value: base64.RawStdEncoding.EncodeToString(d.GetValue()), Debug: readable})
	}
	encoded, _ := json.Marshal(body) // cannot fail for these field types
	x.respond("application/json", code.http, append(encoded, '\n'))
}
