package archive

import (
	"os"
	"testing"

	"github.com/almanacdb/almanac/internal/test/leaktest"
)

// TestMain checks that no test leaves a goroutine behind. Its proxy refuses all connections, so
// that a fault cannot make a test reach Amazon. Requests to loopback bypass a proxy.
func TestMain(m *testing.M) {
	_ = os.Setenv("HTTPS_PROXY", "http://127.0.0.1:1")
	leaktest.Main(m)
}
