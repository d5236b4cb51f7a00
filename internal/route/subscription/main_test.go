package subscription

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestMain checks that no test leaves a goroutine behind.
func TestMain(m *testing.M) {
	tier.MostlyComputing()
	leaktest.Main(m)
}
