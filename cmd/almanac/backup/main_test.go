package backup

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	m.Run()
}
