package formation

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/machine/access"
	"github.com/almanacdb/almanac/internal/words/fault"
)

func FuzzDecodeRoot(f *testing.F) {
	rules := access.Rules{On: true, Changes: 9, Secrets: []access.Secret{{MadeMS: 1}}}
	root := &access.User{Name: access.Root, Since: 3, SinceMS: 1000, Password: []byte("hash")}
	f.Add(encodeRoot(access.NewBook(rules, nil, nil, nil).RootOnly()))
	f.Add(encodeRoot(access.NewBook(rules, []*access.User{root}, nil, []*access.Token{{Name: "a", User: access.Root}})))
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
