package audit

import (
	"fmt"
	"strings"
	"testing"
	"time"
	"unsafe"
)

func TestLogEscapesControlCharacters(t *testing.T) {
	var out strings.Builder
	New(&out, time.Now).Add(Entry{User: "a\u009bb", Request: "{\"name\":\"c\u202ed\"}", Outcome: Done})
	if line := out.String(); !strings.Contains(line, `"a\u009bb"`) || !strings.Contains(line, `"c\u202ed"`) {
		t.Errorf("got %+q", line)
	}
}

func TestLogBoundsTheMemoryOfFailures(t *testing.T) {
	var out strings.Builder
	l, long := New(&out, time.Now), strings.Repeat("x", 64<<10)
	for i := range 200 {
		l.Add(Entry{User: long, Method: long, Request: fmt.Sprintf(`"%d%s"`, i, long), Outcome: Failed})
	}
	kept := 0
	for e := range l.failed {
		kept += len(e.User) + len(e.Method) + len(e.Request)
		if unsafe.StringData(e.User) == unsafe.StringData(long) {
			t.Fatal("the log keeps the caller's string")
		}
	}
	if kept > maxFailureBytes {
		t.Errorf("the log keeps %d bytes", kept)
	}
	l.FlushRepeats()
	if l.bytes != 0 {
		t.Errorf("%d bytes are still counted after the failures were dropped", l.bytes)
	}
}
