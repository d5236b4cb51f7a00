package logging

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/observe"
)

// A burst of rejected connections produces one line per port, so that it cannot flood the log.
func TestRejectedConnectionsLogOneLinePerPort(t *testing.T) {
	var b bytes.Buffer
	l := observe.Join(Listener(slog.New(slog.NewTextHandler(&b, nil))))
	for i := range 100 {
		l.ConnectionRejected(observe.Connections{Port: "client", Rejected: int64(i + 1), Open: 2, Limit: 2})
	}
	l.ConnectionRejected(observe.Connections{Port: "peer", Idle: 1, Limit: 2})
	for range 5 {
		l.ConnectionCut(observe.Cut{Port: "client", Address: "a:1", Reason: "it takes nothing"})
	}
	l.Busy(observe.Memory) // no line
	lines := strings.Split(strings.TrimSpace(b.String()), "\n")
	if len(lines) != 5 {
		t.Errorf("%d lines: %s", len(lines), &b)
	}
	for i, want := range []string{
		"port=client silent=0 refused=1 open=2 limit=2", "port=peer silent=1", "closed: it takes nothing",
	} {
		if !strings.Contains(lines[i], want) {
			t.Errorf("%q, want %q", lines[i], want)
		}
	}
}
