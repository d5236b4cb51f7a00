package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

func (p *plan) salvage() {
	ph := phase{name: "salvage", once: true}
	ours := ph.add(measure{system: almanac, name: "salvage", run: measureSalvage})
	p.row("salvage", "time of an encrypted vs. a plain unthrottled backup", seconds, ours.as("encrypted"),
		ours.as("plain"), ratioAtMost(1/0.85))
	p.row("salvage", "time of a salvage of one node vs. an unthrottled backup", seconds, ours.as("salvage"),
		ours.as("plain"), ratioAtMost(2))
	p.row("salvage", "peak memory of that salvage", memory, ours.as("memory"), ref{}, atMost(512<<20))
	p.phases = append(p.phases, ph)
}

// measureSalvage backs up the same data with and without encryption, and then salvages it from the
// directory of one killed node.
func measureSalvage(ctx context.Context, b *bench, c *cluster) (figures, error) {
	if err := c.fill(ctx); err != nil {
		return nil, err
	}
	keyFile, to := filepath.Join(c.dir, "backup.key"), filepath.Join(c.dir, "backups")
	key, err := output(ctx, "", b.programs.almanac, "backup", "key")
	if err == nil {
		err = os.WriteFile(keyFile, []byte(key), 0o600)
	}
	if err != nil {
		return nil, err
	}
	f := make(figures)
	// run adds a weighted time of a backup command to a figure, and notes the command's peak memory.
	run := func(figure string, weight float64, args ...string) error {
		cmd, began := exec.CommandContext(ctx, b.programs.almanac, append([]string{"backup"}, args...)...), time.Now()
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w\n%s", cmd, err, out)
		}
		f[figure] += weight * time.Since(began).Seconds()
		f["memory"] = float64(cmd.ProcessState.SysUsage().(*syscall.Rusage).Maxrss << 10)
		return os.RemoveAll(to)
	}
	// The first backup competes with the compactions that the writes have caused. The symmetric order
	// of the others cancels a drift in the machine's speed.
	for _, figure := range []string{"warm-up", "plain", "encrypted", "encrypted", "plain"} {
		args := []string{"create", to, "--no-throttle", "--endpoints", strings.Join(c.endpoints, ",")}
		if figure == "encrypted" {
			args = append(args, "--key-file", keyFile)
		}
		if err := run(figure, 0.5, args...); err != nil {
			return nil, err
		}
	}
	c.stop()
	return f, run("salvage", 1, "salvage", to, "--data-dir", c.dataDirs[0])
}
