package main

import (
	"cmp"
	"context"
	"encoding/binary"
	"io"
	"os/exec"
	"time"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

// relayInterval is the time between two messages of relayLateness.
const relayInterval = 5 * time.Millisecond

// relayLateness measures the lateness that the machine alone causes. It sleeps until each of a
// series of due times, and then sends a message to itself through two other processes.
func relayLateness(ctx context.Context, start time.Time, over time.Duration) (workload.Fired, error) {
	relay := exec.CommandContext(ctx, "sh", "-c", "cat | cat")
	in, err := relay.StdinPipe()
	if err != nil {
		return workload.Fired{}, err
	}
	out, err := relay.StdoutPipe()
	if err = cmp.Or(err, relay.Start()); err != nil {
		return workload.Fired{}, err
	}
	go func() {
		defer in.Close()
		for after := time.Duration(0); after < over; after += relayInterval {
			time.Sleep(time.Until(start.Add(after)))
			if binary.Write(in, binary.BigEndian, after) != nil {
				return
			}
		}
	}()
	late := workload.NewLateness()
	for err == nil {
		var after time.Duration
		if err = binary.Read(out, binary.BigEndian, &after); err == nil {
			late.Observe(time.Since(start.Add(after)))
		}
	}
	if err == io.EOF {
		err = nil
	}
	return late.Fired(), cmp.Or(err, relay.Wait())
}
