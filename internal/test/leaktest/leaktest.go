// Package leaktest fails tests that leave goroutines behind. Some goroutines end a moment after
// whoever told them to, and on a busy machine that moment may last seconds, which is more than
// goleak waits for.
package leaktest

import (
	"testing"
	"time"

	"go.uber.org/goleak"
)

// exitTimeout is how long a goroutine may take to end.
const exitTimeout = time.Minute

// Main runs the tests of a package and ends the process. Nothing that they started may be left.
func Main(m *testing.M, ignore ...goleak.Option) {
	goleak.VerifyTestMain(waitingMain{m, ignore}, ignore...)
}

// waitingMain runs tests, and then waits for their goroutines to end.
type waitingMain struct {
	*testing.M
	ignore []goleak.Option
}

// Run implements goleak.TestingM.
func (w waitingMain) Run() int {
	code := w.M.Run()
	if code == 0 {
		_ = findLeaks(exitTimeout, w.ignore...) // goleak looks again, and reports it
	}
	return code
}

// None fails a test if any goroutine is left but its own. So no other test may run beside it.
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
