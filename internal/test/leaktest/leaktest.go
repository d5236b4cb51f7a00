// Package leaktest fails tests that leak goroutines. It wraps goleak with a longer timeout, because
// some goroutines exit asynchronously after they are stopped. On a busy machine that can take
// seconds, which is longer than goleak waits.
package leaktest

import (
	"testing"
	"time"

	"go.uber.org/goleak"
)

// exitTimeout is how long a goroutine may take to exit.
const exitTimeout = time.Minute

// Main runs the tests of a package and exits the process. It fails if the tests leaked a goroutine.
func Main(m *testing.M, ignore ...goleak.Option) {
	goleak.VerifyTestMain(waitingMain{m, ignore}, ignore...)
}

// waitingMain runs the tests, and then waits for their goroutines to exit.
type waitingMain struct {
	*testing.M
	ignore []goleak.Option
}

// Run implements goleak.TestingM.
func (w waitingMain) Run() int {
	code := w.M.Run()
	if code == 0 {
		_ = findLeaks(exitTimeout, w.ignore...) // goleak checks again afterwards, and reports any leak
	}
	return code
}

// None fails a test if any goroutine other than its own remains. No other test may therefore run in
// parallel with it.
func None(t testing.TB) {
	t.Helper()
	if err := findLeaks(exitTimeout); err != nil {
		t.Error(err)
	}
}

func findLeaks(timeout time.Duration, ignore ...goleak.Option) (err error) {
	for end := time.Now().Add(timeout); ; {
		if err = goleak.Find(ignore...); err == nil || time.Now().After(end) {
			return err
		}
	}
}
