package transport

import (
	"reflect"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// setFields returns one copy of a message for each field in it, however deeply nested, with only
// that field set.
func setFields(m protoreflect.Message, depth int) (all []protoreflect.Message) {
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		if f.IsMap() || depth == 0 {
			continue
		}
		value := m.NewField(f)
		if f.IsList() {
			value = value.List().NewElement()
		}
		values := []protoreflect.Value{value}
		switch f.Kind() {
		case protoreflect.MessageKind:
			for _, inner := range setFields(value.Message(), depth-1) {
				values = append(values, protoreflect.ValueOfMessage(inner))
			}
		case protoreflect.StringKind:
			values[0] = protoreflect.ValueOfString("x")
		case protoreflect.BytesKind:
			values[0] = protoreflect.ValueOfBytes([]byte("x"))
		case protoreflect.BoolKind:
			values[0] = protoreflect.ValueOfBool(true)
		default:
			zero := reflect.ValueOf(value.Interface())
			values[0] = protoreflect.ValueOf(reflect.ValueOf(1).Convert(zero.Type()).Interface())
		}
		for _, v := range values {
			one := m.New()
			if f.IsList() {
				one.Mutable(f).List().Append(v)
			} else {
				one.Set(f, v)
			}
			all = append(all, one)
		}
	}
	return all
}

func TestNeedsOnlyMinLevelAgreesWithTheAPI(t *testing.T) {
	levelled := 0
	for _, call := range setFields(new(almanacv1.StreamCall).ProtoReflect(), 6) {
		level, field := almanacv1.RequiredLevel(call.Interface())
		if level > 0 {
			levelled++
		}
		if level > MinLevel && needsOnlyMinLevel(call.Interface()) {
			t.Errorf("needsOnlyMinLevel overlooks the field %s", field)
		}
	}
	if levelled == 0 {
		t.Error("no call has a field with a level")
	}
}
