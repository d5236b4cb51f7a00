package main

import (
	"bytes"
	"context"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestStatusFailsIfEndpointsBelongToDifferentClusters(t *testing.T) {
	one, other, dead := almanactest.Start(t).Endpoint(), almanactest.Start(t).Endpoint(), unusedAddress(t)
	// The command must not depend on the client's own comparison.
	dialFirst := func(ctx context.Context, o client.Options) (*client.Client, error) {
		o.Endpoints, o.ConnectFor = o.Endpoints[:1], min(o.ConnectFor, time.Second)
		return client.Open(ctx, o)
	}
	status := func(endpoints ...string) result {
		var out, errOut bytes.Buffer
		app := &cli.App{In: strings.NewReader(""), Out: &out, Err: &errOut, Dial: dialFirst}
		code := run(t.Context(), app, []string{"cluster", "status", "--endpoints", strings.Join(endpoints, ",")})
		return result{code, out.String(), errOut.String()}
	}
	if r := status(one, dead, one); r.code != cli.ExitDone {
		t.Errorf("with a dead node, the command exits with %d: %s", r.code, r.err)
	}
	r := status(one, other)
	if r.code != cli.ExitError || !strings.Contains(r.err, "different clusters") || !strings.Contains(r.err, other) {
		t.Errorf("with two clusters, the command exits with %d: %s", r.code, r.err)
	}
}
