package cli

import (
	"bytes"
	"errors"
	"io"
	"testing"
	"time"
)

func TestResultsAreWrittenAfterInterrupt(t *testing.T) {
	stop := make(chan struct{})
	close(stop)
	var b bytes.Buffer
	if n, err := (&stdoutWriter{to: &b, stop: stop}).Write([]byte("abc")); n != 3 || err != nil || b.String() != "abc" {
		t.Errorf("%d, %v, %q", n, err, b.String())
	}
	r, w := io.Pipe()
	defer r.Close()
	out := &stdoutWriter{to: w, stop: stop}
	for range 2 {
		if _, err := out.Write([]byte("abc")); !errors.As(err, new(outputError)) {
			t.Errorf("%v", err)
		}
	}
}

// An explicit --request-timeout also extends the time for connecting.
func TestRequestTimeoutAppliesToConnecting(t *testing.T) {
	a := &App{Timeout: 40 * time.Second, timeoutSet: true}
	if o := a.Options([]string{"a:1"}); o.ConnectFor != 36*time.Second || o.RetryFor != 36*time.Second {
		t.Errorf("got %+v", o)
	}
	a.timeoutSet = false
	if o := a.Options([]string{"a:1"}); o.ConnectFor != connectTimeout || o.RetryFor != 0 {
		t.Errorf("got %+v", o)
	}
}
