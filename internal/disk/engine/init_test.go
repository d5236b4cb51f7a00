package engine_test

import (
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func init() {
	engine.NewInMemory = func() engine.Engine { return memengine.New(memengine.Options{}) }
}
