package auth

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// AuditFields lists the request fields that are allowed in the audit log. Each entry is the path of
// a scalar field, such as "user.name". An entry for a nested message does not include the fields
// inside it. A new API field therefore stays out of the log until it is listed explicitly.
type AuditFields []string

// maxAuditedRequestBytes is the size limit for a request in the audit log, measured in bytes of
// JSON. If a request is larger, the log records only its size.
const maxAuditedRequestBytes = 64 << 10

// encode returns the allowed fields of a request as JSON.
func (allowed AuditFields) encode(request proto.Message) string {
	filtered := allowed.filter(request.ProtoReflect(), "").Interface()
	b, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(filtered)
	if err != nil || len(b) > maxAuditedRequestBytes {
		return fmt.Sprintf(`"%d bytes"`, proto.Size(request))
	}
	return string(b)
}

// filter returns a copy of m that has only the allowed fields. The argument prefix is the path of m
// within the request.
func (allowed AuditFields) filter(m protoreflect.Message, prefix string) protoreflect.Message {
	to := m.New()
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		path := prefix + string(f.Name())
		switch {
		case f.Message() == nil:
			if slices.Contains(allowed, path) {
				to.Set(f, v)
			}
		case f.IsMap() || !slices.ContainsFunc(allowed, func(p string) bool { return strings.HasPrefix(p, path+".") }):
		case f.IsList():
			list := to.Mutable(f).List()
			for i := range v.List().Len() {
				list.Append(protoreflect.ValueOfMessage(allowed.filter(v.List().Get(i).Message(), path+".")))
			}
		default:
			to.Set(f, protoreflect.ValueOfMessage(allowed.filter(v.Message(), path+".")))
		}
		return true
	})
	return to
}

// Check verifies that each path in the list names a scalar field of the given request type.
func (allowed AuditFields) Check(request protoreflect.MessageDescriptor) error {
	for _, path := range allowed {
		m := request
		for name := range strings.SplitSeq(path, ".") {
			if m == nil || m.IsMapEntry() || m.Fields().ByName(protoreflect.Name(name)) == nil {
				return fmt.Errorf("%s has no field %s", request.FullName(), path)
			}
			m = m.Fields().ByName(protoreflect.Name(name)).Message()
		}
		if m != nil {
			return fmt.Errorf("field %s of %s must be a scalar", path, request.FullName())
		}
	}
	return nil
}
