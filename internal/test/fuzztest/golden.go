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

// Fill sets every exported field reachable from the pointer x to a deterministic value, taken from
// a counter so that fields differ. Slices get one element. Fill skips the fields in except, which
// are named like "Write.Trace". When a later feature level adds a field, skipping it keeps the
// encodings of released versions unchanged in the golden file.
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
		if v.Type().Name() == "MemberKind" { // It was a boolean in 0.1.0, whose encodings must stay.
			v.SetUint(1)
		}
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

// Golden compares encodings with the golden file at path, which has one line for each. If write is
// set, it first overwrites the file. remedy is appended to failure messages, and explains the
// further steps that a changed encoding requires.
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
		t.Errorf("this encoding in %s is no longer produced: %s%s", path, line, remedy)
	}
}
