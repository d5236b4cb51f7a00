package main

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestInitWaitRetriesUntilItsTimeIsUp(t *testing.T) {
	address := unusedAddress(t)
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		began := time.Now()
		code := run(t.Context(), &cli.App{In: strings.NewReader(""), Out: &out, Err: &out, Dial: client.Open},
			[]string{"init", "--wait", "20s", "--endpoints", address})
		if took := time.Since(began); code != cli.ExitError || took < 20*time.Second || took > 25*time.Second ||
			strings.Count(out.String(), "note: waiting, because cannot connect") != 1 {
			t.Errorf("exit %d after %v: %s", code, took, &out)
		}
	})
}
