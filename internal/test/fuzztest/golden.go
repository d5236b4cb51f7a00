package fuzztest

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"reflect"
	"slices"
	"testing"
)

// Fill sets every exported field below a pointer to a value of its own, always the same one. Slices
// get one element. It skips the fields in except, which are named like "Write.Trace". That keeps
// the encodings of released versions in a golden file when a later feature level adds a field.
func Fill(x any, except ...string) {
	n := uint8(0)
	fill(reflect.ValueOf(x).Elem(), &n, 0, except)
}

func fill(v reflect.Value, n *uint8, depth int, except []string) {
	*n = *n%100 + 1
	switch v.Kind() {
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Int, reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		v.SetInt(int64(*n))
	case reflect.Uint, reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		v.SetUint(uint64(*n))
	case reflect.String:
		v.SetString(fmt.Sprint("s", *n))
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0), n, depth, except)
	case reflect.Array:
		for i := range v.Len() {
			fill(v.Index(i), n, depth, except)
		}
	case reflect.Pointer:
		if depth < 4 {
			v.Set(reflect.New(v.Type().Elem()))
			fill(v.Elem(), n, depth+1, except)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); f.IsExported() && !slices.Contains(except, v.Type().Name()+"."+f.Name) {
				fill(v.Field(i), n, depth, except)
			}
		}
	}
}

// Golden compares encodings with those in a file, which has a line for each. With write it writes
// the file anew. remedy says what else must be done if an encoding has changed.
func Golden(t *testing.T, path, remedy string, write bool, encodings map[string][]byte) {
	t.Helper()
	var got bytes.Buffer
	for _, name := range slices.Sorted(maps.Keys(encodings)) {
		fmt.Fprintf(&got, "%s %x\n", name, encodings[name])
	}
	if write {
		if err := os.WriteFile(path, got.Bytes(), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	known := map[string]bool{}
	for line := range bytes.Lines(want) {
		known[string(line)] = true
	}
	for line := range bytes.Lines(got.Bytes()) {
		if !known[string(line)] {
			t.Errorf("this encoding is not in %s: %s%s", path, line, remedy)
		}
		delete(known, string(line))
	}
	for line := range known {
		t.Errorf("nothing has this encoding of %s any more: %s%s", path, line, remedy)
	}
}
