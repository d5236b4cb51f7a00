package values

import (
	"cmp"
	"encoding"
	jsonv2 "encoding/json/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"
)

// kind selects the rules by which an adapter treats a value.
type kind int

const (
	kindOther kind = iota // left to the decoder, or to the type's own method
	kindInteger
	kindDuration
	kindFloat
	kindAny
	kindPointer
	kindList
	kindMap
	kindStruct
)

// shape is a Go type as the JSON decoder sees it.
type shape struct {
	goType   reflect.Type
	kind     kind
	element  *shape   // of a pointer, a list or a map
	fields   []*field // of a struct, the least deeply embedded first
	byName   map[string]*field
	open     bool // the struct has an embedded map, which takes all other members
	notNull  bool // null would become a struct of zeros
	hasBytes bool // set only in the result of shapeOf
}

// field is a field of a struct, or of a struct that it embeds.
type field struct {
	name   string // in JSON
	folded string
	shape  *shape // nil if the field is unexported
	quoted bool   // it has the option "string"
}

var shapes sync.Map // by reflect.Type

func shapeOf(t reflect.Type) *shape {
	if known, ok := shapes.Load(t); ok {
		return known.(*shape)
	}
	b := shapeBuilder{built: map[reflect.Type]*shape{}}
	s := b.build(t)
	s.hasBytes = b.hasBytes
	shapes.Store(t, s)
	return s
}

type shapeBuilder struct {
	built    map[reflect.Type]*shape // A type can contain itself.
	hasBytes bool
}

func (b *shapeBuilder) build(t reflect.Type) *shape {
	if s := b.built[t]; s != nil {
		return s
	}
	s := &shape{goType: t, kind: kindOf(t), notNull: losesNull(t)}
	b.built[t] = s
	switch s.kind {
	case kindPointer, kindList, kindMap:
		s.element = b.build(t.Elem())
		if t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8 && !hasOwnEncoding(t.Elem()) {
			b.hasBytes = true
		}
	case kindStruct:
		b.addFields(s)
	}
	return s
}

func kindOf(t reflect.Type) kind {
	switch zero := reflect.Zero(t); {
	case hasOwnDecoding(t):
		return kindOther
	case t == reflect.TypeFor[time.Duration]():
		return kindDuration
	case zero.CanInt() || zero.CanUint():
		return kindInteger
	case zero.CanFloat():
		return kindFloat
	}
	switch t.Kind() {
	case reflect.Interface:
		return kindAny
	case reflect.Pointer:
		return kindPointer
	case reflect.Slice, reflect.Array:
		return kindList
	case reflect.Map:
		return kindMap
	case reflect.Struct:
		return kindStruct
	}
	return kindOther
}

func hasOwnDecoding(t reflect.Type) bool {
	pointer := reflect.PointerTo(t)
	return pointer.Implements(reflect.TypeFor[jsonv2.UnmarshalerFrom]()) ||
		pointer.Implements(reflect.TypeFor[jsonv2.Unmarshaler]()) ||
		pointer.Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
}

// losesNull reports whether a type is a struct with data that has no representation for null.
func losesNull(t reflect.Type) bool {
	if t.Kind() != reflect.Struct || t.NumField() == 0 {
		return false
	}
	if t == reflect.TypeFor[time.Time]() { // Its UnmarshalJSON ignores null.
		return true
	}
	switch reflect.New(t).Interface().(type) {
	case jsonv2.Unmarshaler, jsonv2.UnmarshalerFrom, jsonv2.Marshaler, jsonv2.MarshalerTo:
		return false // The type itself may read or write null.
	case interface{ Scan(any) error }:
		return false // The zero value of a type such as sql.Null means null.
	}
	return true
}

// addFields searches the embedded structs breadth first, because an outer field hides an inner one.
// The unexported fields come last, because they hide none.
func (b *shapeBuilder) addFields(s *shape) {
	s.byName = map[string]*field{}
	var unexported []*field
	structs := []reflect.Type{s.goType}
	for i := 0; i < len(structs); i++ {
		for f := range structs[i].Fields() {
			inner := withoutPointer(f.Type)
			name := jsonName(f)
			switch {
			case f.Tag.Get("json") == "-":
			case isFlattened(f) && inner.Kind() != reflect.Struct:
				s.open = true
			case isFlattened(f):
				if !slices.Contains(structs, inner) {
					structs = append(structs, inner)
				}
			case isUnexported(f):
				if holdsData(f) && !isProto(structs[i]) {
					unexported = append(unexported, &field{name: name, folded: fold(name)})
				}
			case s.byName[name] == nil:
				added := &field{name: name, folded: fold(name), shape: b.build(f.Type), quoted: hasOption(f, "string")}
				s.byName[name] = added
				s.fields = append(s.fields, added)
			}
		}
	}
	s.fields = append(s.fields, unexported...)
}

// decodedField returns the field into which the decoder reads a member, or nil.
func (s *shape) decodedField(name []byte) *field {
	if f := s.byName[string(name)]; f != nil {
		return f
	}
	for _, f := range s.fields {
		if f.shape != nil && strings.EqualFold(f.name, string(name)) {
			return f
		}
	}
	return nil
}

// similarField returns the first field with a name in any naming convention, or nil.
func (s *shape) similarField(name []byte) *field {
	folded := fold(string(name))
	for _, f := range s.fields {
		if f.folded == folded {
			return f
		}
	}
	return nil
}

var withoutDelimiters = strings.NewReplacer("_", "", "-", "")

func fold(name string) string { return strings.ToLower(withoutDelimiters.Replace(name)) }

func taggedName(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	return name
}

func jsonName(f reflect.StructField) string { return cmp.Or(taggedName(f), f.Name) }

func hasOption(f reflect.StructField, option string) bool {
	return slices.Contains(strings.Split(f.Tag.Get("json"), ",")[1:], option)
}

func isEmbeddedStruct(f reflect.StructField) bool {
	return f.Anonymous && withoutPointer(f.Type).Kind() == reflect.Struct
}

// isFlattened reports whether the members of a field appear in the object of its struct.
func isFlattened(f reflect.StructField) bool {
	embedded := isEmbeddedStruct(f) || (f.IsExported() && hasOption(f, "embed"))
	return embedded && taggedName(f) == ""
}

func isUnexported(f reflect.StructField) bool { return !f.IsExported() && !isEmbeddedStruct(f) }

func withoutPointer(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}
