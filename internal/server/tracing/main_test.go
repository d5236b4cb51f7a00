package tracing

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	leaktest.Main(m)
}
