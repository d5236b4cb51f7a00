package protodecode

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }
