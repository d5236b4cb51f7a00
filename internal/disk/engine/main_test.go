package engine_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func init() {
	engine.NewInMemory = func() engine.Engine { return memengine.New(memengine.Options{}) }
}

// TestMain checks that no test leaves a goroutine behind.
func TestMain(m *testing.M) { leaktest.Main(m) }
