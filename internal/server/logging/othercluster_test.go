package logging

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
)

func TestCallsOfAnotherClusterAreLoggedRarely(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		listener := Listener(slog.New(slog.NewTextHandler(&log, nil)))
		for range 45 {
			listener.PeerRejected(observe.PeerConnection{Err: fault.New(fault.WrongCluster, "another cluster")})
			synctest.Sleep(time.Second)
		}
		if lines := strings.Count(log.String(), "\n"); lines != 2 {
			t.Errorf("the log has %d lines:\n%s", lines, &log)
		}
	})
}
