package client

import (
	"bytes"
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"

	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
)

// These are the cluster's limits on the records of jobs.
const (
	maxValueBytes     = 256 << 10
	maxProgressBytes  = 4 << 10
	maxJobsPerRequest = 1000
)

// encodeValue encodes v as JSON. The argument `what` names the value in errors.
func encodeValue(what string, v any, maxBytes int) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false) // Escapes would count against the limit.
	if err := encoder.Encode(v); err != nil {
		return nil, rpcerr.Invalid("cannot encode %s as JSON: %v", what, err)
	}
	data := bytes.TrimSuffix(buffer.Bytes(), []byte("\n"))
	if len(data) > maxBytes {
		return nil, &Error{
			Reason:  ReasonTooLarge,
			Message: fmt.Sprintf("%s has %d bytes, which exceeds the limit of %d KiB", what, len(data), maxBytes>>10),
			Remedy:  "store the value elsewhere, and keep only a reference to it",
		}
	}
	return data, nil
}

func encodeResult[R any](c *Client, result R) ([]byte, error) {
	c.warnIfLossy(result)
	data, err := encodeValue("the job's result", &result, maxValueBytes)
	if err != nil {
		return nil, steps.Unstorable(err)
	}
	return data, nil
}

// decodeValue decodes JSON. Empty data stands for no value, and yields the zero value.
func decodeValue[T any](what string, data []byte) (v T, _ error) {
	if len(data) == 0 {
		return v, nil
	}
	if err := json.Unmarshal(data, &v); err != nil {
		return v, rpcerr.Invalid("cannot decode %s: %v", what, err)
	}
	return v, nil
}

// warnIfLossy warns once if JSON omits a field of the value's type.
func (c *Client) warnIfLossy(value any) {
	t := reflect.TypeOf(value)
	if _, checked := c.checkedTypes.LoadOrStore(t, true); checked || t == nil {
		return
	}
	if field := lostField(t, map[reflect.Type]bool{}); field != "" {
		c.warnOnce(fmt.Sprintf("JSON loses the unexported field %s in the values of jobs; "+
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
