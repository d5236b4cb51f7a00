// Package values encodes and decodes the values of jobs as JSON, such that a value arrives
// unchanged or is refused. The format is that of package encoding/json, and must not change,
// because a replay matches children by a hash of their arguments.
package values

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"reflect"
)

var (
	encodeOptions = jsonv2.JoinOptions(
		json.DefaultOptionsV1(),
		jsontext.EscapeForHTML(false), // Escapes would count against the limits on size.
		jsontext.AllowInvalidUTF8(false),
	)
	decodeOptions = jsonv2.JoinOptions(json.DefaultOptionsV1(), json.UnmarshalArrayFromAnyLength(false))
)

// Encode returns a value as JSON, unless that would lose a part of it. Only if the value is a
// pointer does JSON call the methods that have a pointer receiver.
func Encode(value any) ([]byte, error) {
	data, err := jsonv2.Marshal(value, encodeOptions)
	if err != nil {
		return nil, err
	}
	// The encoder has ruled out a cycle.
	if err := checkValue(reflect.ValueOf(value)); err != nil {
		return nil, err
	}
	return data, nil
}

// CheckType returns the error that Encode would return for any pointer to a T. It cannot see the
// types inside interfaces.
func CheckType[T any]() error { return lossOf(encodedType{reflect.TypeFor[T](), true}).err }

// HasBytes reports whether a T can contain a []byte that JSON holds as base64.
func HasBytes[T any]() bool { return shapeOf(reflect.TypeFor[T]()).hasBytes }

// Converts reports whether Strict rewrites a part of the JSON for a T. Lenient would then yield
// another value, or an error.
func Converts[T any](data []byte) bool {
	adapted, err := adapt(data, shapeOf(reflect.TypeFor[T]()), false)
	return err == nil && !bytes.Equal(adapted, data)
}

// Decoding is a set of rules for reading JSON.
type Decoding int

const (
	// Strict converts the unambiguous forms of other languages, and refuses JSON that would become
	// another value.
	Strict Decoding = iota
	// Lenient is the decoding of package encoding/json, which the clients up to 0.5.0 used. It
	// serves the values that a job may already have seen.
	Lenient
)

// Decode reads JSON into a T.
func (d Decoding) Decode[T any](data []byte) (v T, err error) {
	if d == Lenient {
		err = json.Unmarshal(data, &v)
		return v, err
	}
	s := shapeOf(reflect.TypeFor[T]())
	if s.notNull && string(data) == "null" { // It is the result of a job whose handler has not run.
		return v, nil
	}
	data, err = adapt(data, s, false)
	if err != nil {
		return v, err
	}
	err = jsonv2.Unmarshal(data, &v, decodeOptions)
	return v, err
}
