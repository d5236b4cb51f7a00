package compat

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/test/compat/testdata/program"
)

// TestProgramOfLastReleaseStillWorks runs a program that was written against the last release.
func TestProgramOfLastReleaseStillWorks(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	n, err := node.Start(node.Options{
		DataDir: t.TempDir(), Listen: "127.0.0.1:0", Peer: "127.0.0.1:0", HTTP: "127.0.0.1:0", Memory: 128 << 20,
		TimerResolution: time.Millisecond,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer n.Stop(ctx)
	for _, part := range []struct {
		name string
		run  func(context.Context, *client.Client) error
	}{{"keys", program.Keys}, {"events", program.Events}, {"groups", program.Groups}, {"cluster", program.Cluster}} {
		if err := program.At(ctx, client.Options{Endpoints: []string{n.Address()}}, part.run); err != nil {
			t.Errorf("%s: %v", part.name, err)
		}
	}
}
