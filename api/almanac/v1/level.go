// Package almanacv1 is Almanac's gRPC API. Most of it is generated from the .proto files.
package almanacv1

import (
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// RequiredLevel returns the highest feature level among the fields that are set anywhere in a
// request, and the name of such a field. The level is 0 if no field has the option `level`.
func RequiredLevel(request proto.Message) (level uint32, field protoreflect.FullName) {
	var r requirement
	r.add(request.ProtoReflect())
	return r.level, r.field
}

type requirement struct {
	level uint32
	field protoreflect.FullName
}

func (r *requirement) add(m protoreflect.Message) {
	for _, f := range levelledFields(m.Descriptor()) {
		if !m.Has(f) {
			continue
		}
		if level := levelOf(f); level > r.level {
			r.level, r.field = level, f.FullName()
		}
		switch value := m.Get(f); {
		case f.Message() == nil || f.IsMap() && f.MapValue().Message() == nil:
		case f.IsMap():
			for _, v := range value.Map().Range {
				r.add(v.Message())
			}
		case f.IsList():
			for i := range value.List().Len() {
				r.add(value.List().Get(i).Message())
			}
		default:
			r.add(value.Message())
		}
	}
}

func levelOf(f protoreflect.FieldDescriptor) uint32 {
	return proto.GetExtension(f.Options(), E_Level).(uint32)
}

// levelled caches the results of levelledFields. Most are empty, so a request costs one lookup.
var levelled sync.Map

// levelledFields returns the fields of a message that have a level, or that contain such a field.
func levelledFields(d protoreflect.MessageDescriptor) (list []protoreflect.FieldDescriptor) {
	if cached, ok := levelled.Load(d); ok {
		return cached.([]protoreflect.FieldDescriptor)
	}
	for i := range d.Fields().Len() {
		if f := d.Fields().Get(i); reachesLevel(f, make(map[protoreflect.FullName]bool)) {
			list = append(list, f)
		}
	}
	levelled.Store(d, list)
	return list
}

func reachesLevel(f protoreflect.FieldDescriptor, seen map[protoreflect.FullName]bool) bool {
	if levelOf(f) > 0 {
		return true
	}
	if d := f.Message(); d != nil && !seen[d.FullName()] {
		seen[d.FullName()] = true
		for i := range d.Fields().Len() {
			if reachesLevel(d.Fields().Get(i), seen) {
				return true
			}
		}
	}
	return false
}
