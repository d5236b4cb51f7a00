package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"path/filepath"
	"time"

	"github.com/prometheus/procfs"
)

// measure lets `backup run` take one backup, and prints a row with its cost.
func (b *bench) measure(ctx context.Context, name string, throttled bool) error {
	cpuBefore, err := b.awaitIdle(ctx)
	if err != nil {
		return err
	}
	cmd := b.command(ctx, "backup", "run", b.location, "--output=json", fmt.Sprint("--no-throttle=", !throttled))
	stderr, err := cmd.StderrPipe()
	if err != nil {
		return err
	}
	began := time.Now()
	if err := cmd.Start(); err != nil {
		return err
	}
	dataBytes, backupErr := awaitBackup(stderr)
	took := time.Since(began)
	// The daily verification comes next, and is no part of this measurement.
	_ = cmd.Process.Kill()
	_ = cmd.Wait()

	cpuAfter, cpuErr := b.nodeCPUSeconds()
	stored, storageErr := storageOf(b.location)
	if err := errors.Join(backupErr, cpuErr, storageErr); err != nil {
		return err
	}
	commandCPU := cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	fmt.Printf("| %s | %s | %.1f s | %.1f s | %.1f s | %s | %d | %s |\n",
		mib(dataBytes), name, took.Seconds(), cpuAfter-cpuBefore, commandCPU.Seconds(),
		mib(stored.bytes-b.stored.bytes), stored.files-b.stored.files, mib(stored.bytes))
	b.stored = stored
	return nil
}

func mib(bytes int64) string { return fmt.Sprintf("%.1f MiB", float64(bytes)/(1<<20)) }

// awaitBackup reads the log of `backup run`, and returns the size of its first backup's records.
func awaitBackup(stderr io.Reader) (bytes int64, err error) {
	for lines := bufio.NewScanner(stderr); lines.Scan(); {
		var entry struct {
			Msg, Error string
			Bytes      int64
		}
		switch err := json.Unmarshal(lines.Bytes(), &entry); {
		case err != nil:
			log.Print(lines.Text())
		case entry.Error != "":
			return 0, errors.New(entry.Error)
		case entry.Msg == "backup created":
			return entry.Bytes, nil
		}
	}
	return 0, errors.New("backup run has exited without a backup")
}

// awaitIdle waits until the node has finished its compactions, which would otherwise count as a
// cost of the backup. It returns the CPU time that the node has used so far.
func (b *bench) awaitIdle(ctx context.Context) (cpuSeconds float64, err error) {
	const idleCPUs = 0.1
	cpuSeconds, err = b.nodeCPUSeconds()
	for err == nil && ctx.Err() == nil {
		before := cpuSeconds
		time.Sleep(time.Second)
		cpuSeconds, err = b.nodeCPUSeconds()
		if cpuSeconds-before < idleCPUs {
			break
		}
	}
	return cpuSeconds, errors.Join(err, ctx.Err())
}

func (b *bench) nodeCPUSeconds() (float64, error) {
	process, err := procfs.NewProc(b.node.PID())
	if err != nil {
		return 0, err
	}
	stat, err := process.Stat()
	return stat.CPUTime(), err
}

type storage struct{ files, bytes int64 }

func storageOf(dir string) (s storage, err error) {
	err = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			s.files++
			s.bytes += info.Size()
		}
		return err
	})
	return s, err
}
