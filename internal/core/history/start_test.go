package history

import (
	"encoding/json"
	"testing"
)

func TestCheckStartAcceptsOnlyTheFieldsOfARestart(t *testing.T) {
	for start, valid := range map[string]bool{
		string(NewStart([]byte(`{"args":[1]}`))): true,
		`{"args":{},"unset":{}}`:                 true,
		`{"args":{},"run":7}`:                    false,
		` {"args":{}}`:                           false,
		`{"args":`:                               false,
		`{}`:                                     false,
		`null`:                                   false,
		``:                                       false,
	} {
		if err := CheckStart([]byte(start)); (err == nil) != valid {
			t.Errorf("the start %q has the error %v", start, err)
		}
	}
}

func FuzzRestartEntry(f *testing.F) {
	f.Add([]byte(`{"args":{"args":[1]},"unset":{}} `))
	f.Fuzz(func(t *testing.T, start []byte) {
		if CheckStart(start) != nil {
			return
		}
		entry, err := Decode(RestartEntry(7, start))
		if err != nil || entry.Restart.Run != 7 || !json.Valid(entry.Restart.Args) {
			t.Errorf("the start %q gives the entry %+v and the error %v", start, entry, err)
		}
	})
}
