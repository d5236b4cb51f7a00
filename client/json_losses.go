package client

import (
	"cmp"
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
)

// maxInspectedValues bounds the search for the types inside a value's interfaces, which may be
// large or cyclic.
const maxInspectedValues = 1000

// warnIfLossy warns once about each type within a value of which JSON omits a field. The
// caller must pass a pointer if it passes one to the encoder.
func (c *Client) warnIfLossy(value any) {
	budget := maxInspectedValues
	c.inspect(reflect.ValueOf(value), &budget)
}

// inspect looks into a value only if its type does not tell the types of all its parts.
func (c *Client) inspect(v reflect.Value, budget *int) {
	*budget--
	if !v.IsValid() || *budget < 0 || !c.checkType(encodedType{v.Type(), v.CanAddr()}) {
		return
	}
	switch v.Kind() {
	case reflect.Interface, reflect.Pointer:
		c.inspect(v.Elem(), budget)
	case reflect.Slice, reflect.Array:
		for i := 0; i < v.Len() && *budget > 0; i++ {
			c.inspect(v.Index(i), budget)
		}
	case reflect.Map:
		for entries := v.MapRange(); entries.Next() && *budget > 0; {
			c.inspect(entries.Value(), budget)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			if holdsData(v.Type().Field(i)) {
				c.inspect(v.Field(i), budget)
			}
		}
	}
}

// encodedType is a type at some place in a value. JSON calls a method with a pointer receiver only
// where that place is addressable.
type encodedType struct {
	reflect.Type
	addressable bool
}

// checkType warns about a type's first loss, and reports whether the type contains an interface.
func (c *Client) checkType(t encodedType) (hasInterface bool) {
	if known, ok := c.checkedTypes.Load(t); ok {
		return known.(bool)
	}
	s := lossSearch{visited: map[encodedType]bool{}}
	if loss := s.inType(t); loss != "" {
		c.warnOnce("in the values of jobs, JSON loses " + loss + `, or tag it with json:"-" if the loss is intended`)
	}
	c.checkedTypes.Store(t, s.hasInterface)
	return s.hasInterface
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
		tag, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		name := cmp.Or(tag, f.Name)
		inner := withoutPointer(f.Type)
		embedded := f.Anonymous && inner.Kind() == reflect.Struct
		switch {
		case !holdsData(f):
		case embedded && tag == "" && !slices.Contains(chain, inner):
			loss = s.inFields(append(chain, inner), addressable || f.Type.Kind() == reflect.Pointer, names)
		case !embedded && !f.IsExported():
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
	valueJSON, _ := t.MethodByName("MarshalJSON")
	pointerJSON, _ := reflect.PointerTo(t).MethodByName("MarshalJSON")
	valueText, _ := t.MethodByName("MarshalText")
	pointerText, _ := reflect.PointerTo(t).MethodByName("MarshalText")
	m := cmp.Or(valueJSON, pointerJSON, valueText, pointerText)
	if m.Name == "" {
		return false
	}
	file, _ := runtime.FuncForPC(m.Func.Pointer()).FileLine(m.Func.Pointer())
	return file == "<autogenerated>"
}

func withoutPointer(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}

// hasOwnEncoding includes protobuf messages, whose unexported fields are only bookkeeping.
func hasOwnEncoding(t reflect.Type) bool {
	pointer := reflect.PointerTo(t)
	return isMarshaler(pointer) || pointer.Implements(reflect.TypeFor[proto.Message]())
}

func isMarshaler(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[json.Marshaler]()) || t.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

func holdsData(f reflect.StructField) bool {
	isLock := f.Type.PkgPath() == "sync" && f.Type.Name() != "Map"
	return f.Name != "_" && f.Type.Size() > 0 && f.Tag.Get("json") != "-" && !isLock
}
