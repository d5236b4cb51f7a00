package values

import (
	"cmp"
	"encoding"
	jsonv2 "encoding/json/v2"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"
)

// checkValue returns an error if JSON omits a field within a value. It looks into the value only if
// its type does not tell the types of all its parts.
func checkValue(v reflect.Value) (err error) {
	switch v.Kind() {
	case reflect.Interface:
		return checkValue(v.Elem())
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map, reflect.Struct:
	default:
		return nil
	}
	loss := lossOf(encodedType{v.Type(), v.CanAddr()})
	if loss.err != nil || !loss.hasInterface {
		return loss.err
	}
	switch v.Kind() {
	case reflect.Pointer:
		err = checkValue(v.Elem())
	case reflect.Slice, reflect.Array:
		for i := 0; err == nil && i < v.Len(); i++ {
			err = checkValue(v.Index(i))
		}
	case reflect.Map:
		for entries := v.MapRange(); err == nil && entries.Next(); {
			err = checkValue(entries.Value())
		}
	case reflect.Struct:
		for i := 0; err == nil && i < v.NumField(); i++ {
			if holdsData(v.Type().Field(i)) {
				err = checkValue(v.Field(i))
			}
		}
	}
	return err
}

// encodedType is a type at some place in a value. JSON calls a method with a pointer receiver only
// where that place is addressable.
type encodedType struct {
	reflect.Type
	addressable bool
}

// typeLoss is what a type tells about the losses of its values.
type typeLoss struct {
	err          error // about the first field that JSON omits
	hasInterface bool
}

var typeLosses sync.Map // by encodedType

func lossOf(t encodedType) typeLoss {
	if known, ok := typeLosses.Load(t); ok {
		return known.(typeLoss)
	}
	s := lossSearch{visited: map[encodedType]bool{}}
	var loss typeLoss
	if lost := s.inType(t); lost != "" {
		loss.err = fmt.Errorf(`JSON loses %s, or tag it with json:"-" if the loss is intended; `+
			"if the type is not yours, use only the data that you need from it, such as its text", lost)
	}
	loss.hasInterface = s.hasInterface
	typeLosses.Store(t, loss)
	return loss
}

// lossSearch walks a type as encoding/json does. Its methods describe the first field whose data is
// lost, with a remedy, or return "".
type lossSearch struct {
	visited      map[encodedType]bool
	hasInterface bool
}

func (s *lossSearch) inType(t encodedType) string {
	if s.visited[t] {
		return ""
	}
	s.visited[t] = true
	if !hasOwnEncoding(t.Type) {
		return s.inParts(t)
	}
	methodIgnored := !t.addressable && !isMarshaler(t.Type) && isMarshaler(reflect.PointerTo(t.Type))
	if !methodIgnored {
		return lossByPromotion(t.Type)
	}
	if s.inParts(t) == "" {
		return ""
	}
	return fmt.Sprintf("a %v that is passed by value, as in a map or an interface; use a pointer to it", t.Type)
}

func (s *lossSearch) inParts(t encodedType) string {
	switch t.Kind() {
	case reflect.Interface:
		s.hasInterface = true
	case reflect.Pointer, reflect.Slice:
		return s.inType(encodedType{t.Elem(), true})
	case reflect.Array:
		return s.inType(encodedType{t.Elem(), t.addressable})
	case reflect.Map:
		return s.inType(encodedType{t.Elem(), false})
	case reflect.Struct:
		return s.inFields([]reflect.Type{t.Type}, t.addressable, map[string]bool{})
	}
	return ""
}

// inFields checks the last of a chain of embedded structs, whose fields share one JSON object.
func (s *lossSearch) inFields(chain []reflect.Type, addressable bool, names map[string]bool) (loss string) {
	t := chain[len(chain)-1]
	for f := range t.Fields() {
		name := jsonName(f)
		inner := withoutPointer(f.Type)
		switch {
		case !holdsData(f):
		case isFlattened(f) && inner.Kind() == reflect.Struct && !slices.Contains(chain, inner):
			loss = s.inFields(append(chain, inner), addressable || f.Type.Kind() == reflect.Pointer, names)
		case isUnexported(f):
			loss = fmt.Sprintf("the unexported field %v.%s; export it", t, f.Name)
		case names[name]:
			loss = fmt.Sprintf("a field %q of %v, which has several with that name; rename one", name, chain[0])
		default:
			names[name] = true
			loss = s.inType(encodedType{f.Type, addressable})
		}
		if loss != "" {
			break
		}
	}
	return loss
}

// lossByPromotion finds a field beside an embedded type, such as time.Time, whose method encodes
// the whole struct.
func lossByPromotion(t reflect.Type) string {
	if t.Kind() != reflect.Struct || !hasPromotedMarshaler(t) {
		return ""
	}
	fields := slices.Collect(t.Fields())
	source := slices.IndexFunc(fields, func(f reflect.StructField) bool {
		return f.Anonymous && hasOwnEncoding(withoutPointer(f.Type))
	})
	for i, f := range fields {
		if source >= 0 && i != source && holdsData(f) {
			return fmt.Sprintf("the field %v.%s, because the embedded %v encodes the whole struct; do not embed that",
				t, f.Name, fields[source].Type)
		}
	}
	return ""
}

// hasPromotedMarshaler recognizes the wrapper that the compiler generates for a promoted method,
// because reflection does not say which type declares a method.
func hasPromotedMarshaler(t reflect.Type) bool {
	// With names that are not constant, the linker would keep all methods of the program.
	valueTo, _ := t.MethodByName("MarshalJSONTo")
	pointerTo, _ := reflect.PointerTo(t).MethodByName("MarshalJSONTo")
	valueJSON, _ := t.MethodByName("MarshalJSON")
	pointerJSON, _ := reflect.PointerTo(t).MethodByName("MarshalJSON")
	valueAppend, _ := t.MethodByName("AppendText")
	pointerAppend, _ := reflect.PointerTo(t).MethodByName("AppendText")
	valueText, _ := t.MethodByName("MarshalText")
	pointerText, _ := reflect.PointerTo(t).MethodByName("MarshalText")
	// The encoder prefers the methods in this order.
	m := cmp.Or(valueTo, pointerTo, valueJSON, pointerJSON, valueAppend, pointerAppend, valueText, pointerText)
	if m.Name == "" {
		return false
	}
	file, _ := runtime.FuncForPC(m.Func.Pointer()).FileLine(m.Func.Pointer())
	return file == "<autogenerated>"
}

func hasOwnEncoding(t reflect.Type) bool { return isMarshaler(reflect.PointerTo(t)) || isProto(t) }

// isProto recognizes a protobuf message, whose unexported fields are only bookkeeping.
func isProto(t reflect.Type) bool {
	return reflect.PointerTo(t).Implements(reflect.TypeFor[proto.Message]())
}

func isMarshaler(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[jsonv2.MarshalerTo]()) ||
		t.Implements(reflect.TypeFor[jsonv2.Marshaler]()) ||
		t.Implements(reflect.TypeFor[encoding.TextAppender]()) ||
		t.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

func holdsData(f reflect.StructField) bool {
	isLock := f.Type.PkgPath() == "sync" && f.Type.Name() != "Map"
	return f.Name != "_" && f.Type.Size() > 0 && f.Tag.Get("json") != "-" && !isLock
}
