package main

import (
	"bytes"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

// If nothing listens at the endpoint, a command soon prints which address it is trying, and fails
// within 4 s with Almanac's own error message. --request-timeout overrides that limit.
func TestUnreachableEndpointFailsFast(t *testing.T) {
	address := unusedAddress(t)
	refused := "cannot connect to a node at " + address + ": connection refused"
	for _, test := range []struct {
		name   string
		args   []string
		code   int
		stderr []string // its lines
	}{
		{"text", []string{"kv", "get", "k"}, cli.ExitError, []string{
			"trying " + address + " ...", "error: " + refused + " (unavailable)",
			"remedy: start a node with `almanac start`, or specify other nodes with --endpoints",
		}},
		{"json", []string{"topic", "list", "-o", "json"}, cli.ExitError, []string{
			`{"trying":["` + address + `"]}`,
			`{"error":"` + refused +
				"\",\"reason\":\"unavailable\",\"remedy\":\"start a node with `almanac start`, or " +
				"specify other nodes with --endpoints\"}",
		}},
		{"init", []string{"init"}, cli.ExitError, []string{
			"error: " + refused + " (unavailable)",
			"remedy: start a node with `almanac start`, or specify other nodes with --endpoints",
		}},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var out, errOut bytes.Buffer
				began := time.Now()
				code := run(t.Context(), &cli.App{
					In: strings.NewReader(""), Out: &out, Err: &errOut, Dial: client.Open,
				}, append(test.args, "--endpoints", " http://"+address+"/ , "+address))
				if took := time.Since(began); took > 4*time.Second {
					t.Errorf("it took %s", took)
				}
				if want := strings.Join(test.stderr, "\n") + "\n"; code != test.code || errOut.String() != want ||
					out.Len() != 0 {
					t.Errorf("exit %d, stderr %q, want %q", code, errOut.String(), want)
				}
			})
		})
	}
}

// A shorter --request-timeout also limits connecting, and the error still names the cause.
func TestRequestTimeoutEndsConnecting(t *testing.T) {
	address := unusedAddress(t)
	synctest.Test(t, func(t *testing.T) {
		var errOut bytes.Buffer
		began := time.Now()
		app := &cli.App{In: strings.NewReader(""), Out: io.Discard, Err: &errOut, Dial: client.Open}
		code := run(t.Context(), app, []string{"kv", "get", "k", "--request-timeout", "50ms", "--endpoints", address})
		if took := time.Since(began); code == cli.ExitDone ||
			!strings.Contains(errOut.String(), "cannot connect to a node at "+address) || took > 50*time.Millisecond {
			t.Errorf("exit %d after %s: %s", code, took, errOut.String())
		}
	})
}

// unusedAddress returns a loopback address on which nothing listens.
func unusedAddress(t *testing.T) string {
	ports, err := localcluster.FreePorts(1)
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("127.0.0.1:%d", ports[0])
}
