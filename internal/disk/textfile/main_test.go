package textfile

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/leaktest"
)

// TestMain checks that no test leaves a goroutine behind.
func TestMain(m *testing.M) { leaktest.Main(m) }
