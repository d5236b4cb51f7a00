// Package leaktest fails tests that leave goroutines behind. Some goroutines end a moment after
// whoever told them to, and on a busy machine that moment may last seconds, which is more than
// goleak waits for.
package leaktest

import (
	"testing"
	"time"

	"go.uber.org/goleak"
)

// patience is how long a goroutine may take to end.
const patience = time.Minute

// Main runs the tests of a package and ends the process. Nothing that they started may be left.
func Main(m *testing.M, ignore ...goleak.Option) {
	goleak.VerifyTestMain(waiting{m, ignore}, ignore...)
}

// waiting runs tests, and then waits for their goroutines to end.
type waiting struct {
	*testing.M
	ignore []goleak.Option
}

// Run implements goleak.TestingM.
func (w waiting) Run() int {
	code := w.M.Run()
	if code == 0 {
		_ = left(patience, w.ignore...) // goleak looks again, and reports it
	}
	return code
}

// None fails a test if any goroutine is left but its own. So no other test may run beside it.
func None(t testing.TB) {
	t.Helper()
	if err := left(patience); err != nil {
		t.Error(err)
	}
}

func left(patience time.Duration, ignore ...goleak.Option) (err error) {
	for end := time.Now().Add(patience); ; {
		if err = goleak.Find(ignore...); err == nil || time.Now().After(end) {
			return err
		}
	}
}
