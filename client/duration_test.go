package client

import (
	"encoding/json"
	"strings"
	"testing"
	"time"
)

func TestDurationIsTextInJSON(t *testing.T) {
	data, err := json.Marshal(Duration(90*time.Minute + time.Second/2))
	if string(data) != `"PT1H30M0.5S"` || err != nil {
		t.Errorf("got %s, %v", data, err)
	}
	for _, refused := range []string{"30", "null", `"P1M"`} {
		err := json.Unmarshal([]byte(refused), new(Duration))
		if err == nil || !strings.Contains(err.Error(), `such as "PT30S"`) {
			t.Errorf("%s has the error %v", refused, err)
		}
	}
}

func FuzzDuration(f *testing.F) {
	f.Add([]byte(`"-P1W2DT3H4M5.6S"`))
	f.Fuzz(func(t *testing.T, data []byte) {
		var want, got Duration
		if want.UnmarshalJSON(data) != nil {
			return
		}
		encoded, _ := want.MarshalJSON()
		if err := got.UnmarshalJSON(encoded); err != nil || got != want {
			t.Errorf("%v became %v, %v", want, got, err)
		}
	})
}
