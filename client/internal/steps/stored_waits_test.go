package steps

import "testing"

// A step's value may be any bytes.
func FuzzListsChildren(f *testing.F) {
	f.Add([]byte(`{"topic":"t","prefix":"0123456789abcdef0123456789abcdef","count":1}`))
	f.Add([]byte(`["prefix"]`))
	f.Add([]byte(`{"prefix"`))
	f.Fuzz(func(t *testing.T, value []byte) {
		if members := len(decodeObject(value)); listsChildren(value) && (members < 3 || members > 5) {
			t.Errorf("%q counts as a list of children", value)
		}
	})
}
