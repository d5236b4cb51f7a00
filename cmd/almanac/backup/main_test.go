package backup

import (
	"context"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	// The first use of signals starts a permanent goroutine, which must not join a synctest bubble.
	_, stop := cli.UntilHangup(context.Background())
	stop()
	m.Run()
}
