package client

import (
	"errors"
	"testing"

	"github.com/almanacdb/almanac/client/internal/values"
)

func FuzzTaskArgument(f *testing.F) {
	f.Add([]byte(`{"args": ["a\u0000"], "kwargs": {}}`))
	f.Fuzz(func(t *testing.T, payload []byte) {
		want, err := decodeArgument[string](values.Strict, payload, false)
		if _, malformed := decodeArguments(payload); malformed != nil && err == nil {
			t.Errorf("the malformed payload %q has the argument %q", payload, want)
		}
		payload, _ = encodeArgument(want)
		if got, err := decodeArgument[string](values.Strict, payload, false); got != want || err != nil {
			t.Errorf("%q became %q, %v", want, got, err)
		}
	})
}

func FuzzHandle(f *testing.F) {
	for _, s := range []string{"q/a+b%20c/%2F%FF", "q/id", "q", "q//", "q/%", "a/b/c/d"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		want, _ := ParseHandle[int](nil, s)
		if got, _ := ParseHandle[int](nil, want.String()); got != want {
			t.Errorf("%#v became %#v", want, got)
		}
		var stored Handle[int]
		text, _ := want.MarshalText()
		if err := stored.UnmarshalText(text); err != nil || stored != want {
			t.Errorf("%#v was stored as %#v, %v", want, stored, err)
		}
	})
}

func TestNullIsAnArgumentOfTypesThatCanBeNil(t *testing.T) {
	payload := []byte(`{"args": [ null ]}`)
	must[*int](t)(decodeArgument[*int](values.Strict, payload, false))
	must[[]int](t)(decodeArgument[[]int](values.Strict, payload, false))
	must[any](t)(decodeArgument[any](values.Strict, payload, false))
}

func TestDelaysStayWithinTheClustersLimit(t *testing.T) {
	if o := nackFor(Snooze(maxNackDelay + 1)); o.Snooze || o.Delay != 0 {
		t.Errorf("an excessive snooze became %+v; want a plain failure", o)
	}
	task := NewTask[int, int](&Queue{}, "a", TaskOptions{Backoff: maxNackDelay})
	for range 100 {
		if o := nackFor(task.afterFailure(1, errors.New("failed"), nil)); o.Delay > maxNackDelay {
			t.Fatalf("the backoff is %v", o.Delay)
		}
	}
	task.options.Backoff++
	wantReason(t, task.check(), ReasonInvalid)
}
