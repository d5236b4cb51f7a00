package rpcerr

import (
	"fmt"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// CheckText rejects a request that contains invalid UTF-8 in a string field, because protobuf
// cannot encode such a string. It inspects every field by reflection, so use it only for infrequent
// requests.
func CheckText(request proto.Message) *Error {
	field := badText(request.ProtoReflect())
	if field == "" {
		return nil
	}
	return &Error{
		Reason:  ReasonInvalid,
		Message: field + " is not valid UTF-8",
		Remedy:  "use UTF-8 for names and IDs; only keys, values, payloads and ordering keys may be any bytes",
	}
}

// CheckEventText is a faster CheckText for publish requests, which may have many events.
func CheckEventText(r *almanacv1.PublishRequest) *Error {
	valid := utf8.ValidString(r.GetTopic())
	for _, e := range r.GetEvents() {
		valid = valid && utf8.ValidString(e.GetMessageId()) && utf8.ValidString(e.GetOnlyIf().GetKeyspace())
		for _, h := range e.GetHeaders() {
			valid = valid && utf8.ValidString(h.GetName())
		}
	}
	if valid {
		return nil
	}
	return CheckText(r)
}

// badText returns the path of a string field that contains invalid UTF-8, or "" if there is no such
// field.
func badText(m protoreflect.Message) (path string) {
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		name := string(f.Name())
		switch {
		case f.IsMap():
			v.Map().Range(func(key protoreflect.MapKey, value protoreflect.Value) bool {
				if path = badValue(f.MapKey(), name, key.Value()); path == "" {
					path = badValue(f.MapValue(), fmt.Sprintf("%s[%s]", name, key), value)
				}
				return path == ""
			})
		case f.IsList():
			for i := 0; i < v.List().Len() && path == ""; i++ {
				path = badValue(f, fmt.Sprintf("%s[%d]", name, i), v.List().Get(i))
			}
		default:
			path = badValue(f, name, v)
		}
		return path == ""
	})
	return path
}

func badValue(f protoreflect.FieldDescriptor, name string, v protoreflect.Value) string {
	switch f.Kind() {
	case protoreflect.StringKind:
		if !utf8.ValidString(v.String()) {
			return name
		}
	case protoreflect.MessageKind:
		if inner := badText(v.Message()); inner != "" {
			return name + "." + inner
		}
	}
	return ""
}
