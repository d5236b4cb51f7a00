package wire

import (
	"flag"
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

var rewrite = flag.Bool("rewrite", false, "regenerate testdata/bodies.txt")

// level4 are the fields that feature level 4 added. They have encodings of their own below.
var level4 = []string{"RangeOptions.Changed"}

// The encoding of messages is the same in all releases that use the same version of the peer
// protocol.
func TestBodyEncodingsAreStable(t *testing.T) {
	encodings := map[string][]byte{}
	for name, gen := range bodyGens() {
		b := fresh(gen.Example(0))
		if name != "PlacementRequest" {
			fuzztest.Fill(b, level4...)
			encodings[name] = b.Append(nil)
			continue
		}
		all := new(PlacementRequest)
		fuzztest.Fill(all)
		for field, value := range reflect.ValueOf(all).Elem().Fields() { // one of them is set; Of goes with another
			if one := new(PlacementRequest); field.Name != "Of" {
				reflect.ValueOf(one).Elem().FieldByIndex(field.Index).Set(value)
				encodings[name+"."+field.Name] = one.Append(nil)
			}
		}
	}
	changed := &ReadRequest{Reads: []Read{{Options: mvcc.RangeOptions{Changed: true, MinMod: 2}}}}
	encodings["ReadRequest.Changed"] = changed.Append(nil)
	fuzztest.Golden(t, "testdata/bodies.txt", "raise protocolVersion in internal/network/transport if a released "+
		"version speaks it; then run this test with -rewrite", *rewrite, encodings)
}

// Earlier versions cannot decode spans, so a request for all keys must not contain any.
func TestReadIndexWithoutSpansKeepsOldEncoding(t *testing.T) {
	if b := (&ReadIndex{At: 2, Newest: true}).Append(nil); string(b) != "\x02\x01" {
		t.Errorf("it is % x", b)
	}
}
