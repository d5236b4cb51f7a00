package history

import (
	"bytes"
	"errors"
	"testing"
)

var examples = []string{
	`{"version":1,"began":[{"call":"receive a,b 0","at":1,"until":2,"names":["a","b"]}]}`,
	`{"version":1,"outcomes":[{"call":"receive a 0","signal":0,"name":"a","end":2},{"cancel":true,"end":3}]}`,
	`{"version":1,"outcomes":[{"call":"step a","value":"<b>","start":1,"end":2}],"retrying":{"step b":0}}`,
	`{"version":1,"outcomes":[{"call":"step a","error":{"type":"T","message":"m"},"attempts":2,"end":2}]}`,
	`{"version":1,"published":{"call":"children a","queue":"q","idPrefix":"p","hashes":["h"],"keys":["aw=="]}}`,
	`{"version":1,"collected":{"call":"children a","results":[{"index":1,"status":"succeeded","value":null}]}}`,
	`{"version":1,"forget":["step a"]}`,
	`{"version":1,"notBefore":{"step a":5}}`,
	`{"version":1,"rewound":{"from":"step a","discarded":["step b"]}}`,
	`{"version":2,"restart":{"run":1,"args":{"args":[17]}}}`,
	`{"version":3,"strict":true,"began":[{"call":"step a","at":1}]}`,
}

func reencode(t *testing.T, data []byte) []byte {
	t.Helper()
	e, err := Decode(data)
	if err != nil {
		t.Fatal(err)
	}
	encoded, err := Encode(e)
	if err != nil {
		t.Fatal(err)
	}
	return encoded
}

func TestEncodeReversesDecode(t *testing.T) {
	for _, want := range examples {
		if got := reencode(t, []byte(want)); string(got) != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestDecodeDistinguishesOtherVersionsFromCorruption(t *testing.T) {
	for data, otherVersion := range map[string]bool{
		`{"version":2}`:                       true,
		`{"version":4}`:                       true,
		`{"began":{},"version":2}`:            true,
		`{"began":{},"version":1}`:            false,
		`{"version":3,"restart":{"run":1}}`:   true,
		`{"version":2,"restart":{"run":"1"}}`: false,
		`null`:                                false,
		`{`:                                   false,
	} {
		if _, err := Decode([]byte(data)); err == nil || errors.Is(err, ErrVersion) != otherVersion {
			t.Errorf("%s: %v", data, err)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, example := range examples {
		f.Add([]byte(example))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if _, err := Decode(data); err != nil {
			return
		}
		first := reencode(t, data)
		if second := reencode(t, first); !bytes.Equal(first, second) {
			t.Errorf("%s became %s", first, second)
		}
	})
}
