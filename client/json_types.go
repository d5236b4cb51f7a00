package client

import (
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"

	"google.golang.org/protobuf/proto"
)

// warnIfLossy warns once if JSON omits a field of the value's type.
func (c *Client) warnIfLossy(value any) {
	t := reflect.TypeOf(value)
	if _, checked := c.checkedTypes.LoadOrStore(t, true); checked || t == nil {
		return
	}
	if field := lostField(t, map[reflect.Type]bool{}); field != "" {
		c.warnOnce(fmt.Sprintf("JSON loses the unexported field %s in the arguments, results, steps and signals of jobs; "+
			"export it, or tag it with `json:\"-\"` if that is intended", field))
	}
}

// lostField returns the name of the first field within t whose data JSON omits, or "".
func lostField(t reflect.Type, visited map[reflect.Type]bool) string {
	if visited[t] || hasOwnEncoding(t) {
		return ""
	}
	visited[t] = true
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return lostField(t.Elem(), visited)
	case reflect.Struct:
		for f := range t.Fields() {
			if !holdsData(f) {
				continue
			}
			if !f.IsExported() && !promotesFields(f) {
				return t.String() + "." + f.Name
			}
			if field := lostField(f.Type, visited); field != "" {
				return field
			}
		}
	}
	return ""
}

// hasOwnEncoding includes protobuf messages, whose unexported fields are only bookkeeping.
func hasOwnEncoding(t reflect.Type) bool {
	switch reflect.Zero(reflect.PointerTo(t)).Interface().(type) {
	case json.Marshaler, encoding.TextMarshaler, proto.Message:
		return true
	}
	return false
}

func holdsData(f reflect.StructField) bool {
	isLock := f.Type.PkgPath() == "sync" && f.Type.Name() != "Map"
	return f.Name != "_" && f.Type.Size() > 0 && f.Tag.Get("json") != "-" && !isLock
}

func promotesFields(f reflect.StructField) bool {
	return f.Anonymous && f.Type.Kind() == reflect.Struct
}
