package transport

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

func TestLinkRedialsAnotherClusterSoonAndWarnsRarely(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		other, err := NewLinks(Options{
			Self: base.NodeDescriptor{Node: 1}, Cluster: base.ClusterID{2}, Handler: &callLog{},
			Resolve: func(base.NodeID) (string, bool) { return "", false },
		})
		if err != nil {
			t.Fatal(err)
		}
		defer other.Close()
		var log bytes.Buffer
		dialed := time.Now()
		checkPause := func() {
			if pause := time.Since(dialed); pause > MaxRedialDelay {
				t.Errorf("the link has paused for %v", pause)
			}
			dialed = time.Now()
		}
		links, err := NewLinks(Options{
			Self: base.NodeDescriptor{Node: 2}, Cluster: base.ClusterID{1}, Handler: &callLog{},
			Logger:  slog.New(slog.NewTextHandler(&log, nil)),
			Resolve: func(base.NodeID) (string, bool) { return "one:7401", true },
			Dial: func(context.Context, string) (net.Conn, error) {
				checkPause()
				ours, theirs := net.Pipe()
				go other.Serve(theirs)
				return ours, nil
			},
		})
		if err != nil {
			t.Fatal(err)
		}
		links.Send(1, ClassControl, call(1, ""))
		synctest.Sleep(3 * backoffRejected / 2)
		links.Close()
		checkPause()
		if warnings := strings.Count(log.String(), "WARN"); warnings != 2 {
			t.Errorf("the log has %d warnings:\n%s", warnings, &log)
		}
	})
}
