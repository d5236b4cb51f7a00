package bootstrap

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func FuzzDecodeRoot(f *testing.F) {
	rules := rbac.Rules{On: true, Changes: 9, Secrets: []rbac.Secret{{MadeMS: 1}}}
	root := &rbac.User{Name: rbac.Root, Since: 3, SinceMS: 1000, Password: []byte("hash")}
	f.Add(encodeRoot(rbac.NewSnapshot(rules, nil, nil, nil).RootOnly()))
	f.Add(encodeRoot(rbac.NewSnapshot(rules, []*rbac.User{root}, nil, []*rbac.Token{{Name: "a", User: rbac.Root}})))
	f.Fuzz(func(t *testing.T, record []byte) {
		b, err := decodeRoot(record)
		if err != nil {
			if k := fault.KindOf(err); k != fault.Corrupt && k != fault.Unimplemented {
				t.Errorf("got %v", err)
			}
			return
		}
		canonical := encodeRoot(b)
		if again, err := decodeRoot(canonical); err != nil || !bytes.Equal(encodeRoot(again), canonical) {
			t.Errorf("%x does not survive a round trip: %v", record, err)
		}
	})
}
