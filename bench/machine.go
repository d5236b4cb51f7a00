package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// origin records which source was measured, on which machine and when.
type origin struct {
	Commit string    `json:"commit"`
	Dirty  bool      `json:"dirty"` // the source had uncommitted changes
	Date   time.Time `json:"date"`
	Cores  int       `json:"cores"`
	Memory uint64    `json:"memory_bytes"`
	Kernel string    `json:"kernel"`
	CPU    string    `json:"cpu"`
	Go     string    `json:"go"`
	// Fdatasyncs is the rate of sequential 4 KiB appends, each followed by fdatasync, on the disk
	// that holds the data.
	Fdatasyncs *value   `json:"fdatasyncs_per_s"`
	Peers      []string `json:"peers"`
}

// String describes the source in one line, and the machine in another.
func (o origin) String() string {
	state := "a clean tree"
	if o.Dirty {
		state = "a tree with uncommitted changes"
	}
	var b strings.Builder
	fmt.Fprintf(&b, "Commit %s, %s, %s.\n", o.Commit, state, o.Date.Format(time.RFC3339))
	fmt.Fprintf(&b, "%d cores (%s), %.1f GiB of memory, %s, %s; fdatasync of 4 KiB: %s, measured before each round.\n",
		o.Cores, o.CPU, float64(o.Memory)/(1<<30), o.Kernel, o.Go, o.Fdatasyncs.write(perSecond))
	return b.String()
}

// describeOrigin collects information about the machine and the source tree.
func describeOrigin(ctx context.Context, root string) (origin, error) {
	o := origin{
		Date: time.Now().UTC().Truncate(time.Second), Cores: runtime.NumCPU(), Go: runtime.Version(), CPU: cpuModel(),
	}
	commit, err := output(ctx, root, "git", "rev-parse", "HEAD")
	if err != nil {
		return o, err
	}
	changes, err := output(ctx, root, "git", "status", "--porcelain")
	if err != nil {
		return o, err
	}
	o.Commit, o.Dirty = commit, changes != ""
	var name unix.Utsname
	if err := unix.Uname(&name); err != nil {
		return o, fmt.Errorf("reading the kernel's name: %w", err)
	}
	o.Kernel = unix.ByteSliceToString(name.Sysname[:]) + " " + unix.ByteSliceToString(name.Release[:])
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		return o, fmt.Errorf("reading the memory size: %w", err)
	}
	o.Memory = info.Totalram * uint64(info.Unit)
	return o, nil
}

// output runs a program in a directory and returns its output.
func output(ctx context.Context, dir, program string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = dir
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w\n%s", program, strings.Join(args, " "), err, stderr.Bytes())
	}
	return strings.TrimSpace(string(out)), nil
}

func cpuModel() string {
	b, _ := os.ReadFile("/proc/cpuinfo")
	for line := range strings.Lines(string(b)) {
		if name, value, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(name) == "model name" {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

// measureSyncs measures how many times per second 4 KiB can be appended to a file and flushed with
// fdatasync.
func measureSyncs(dir string, during time.Duration) (float64, error) {
	f, err := os.CreateTemp(dir, "sync-")
	if err != nil {
		return 0, err
	}
	defer os.Remove(f.Name())
	defer f.Close()
	block, n, start := make([]byte, 4096), 0, time.Now()
	for time.Since(start) < during {
		if _, err := f.Write(block); err != nil {
			return 0, err
		}
		if err := unix.Fdatasync(int(f.Fd())); err != nil {
			return 0, fmt.Errorf("syncing %s: %w", f.Name(), err)
		}
		n++
	}
	return float64(n) / time.Since(start).Seconds(), nil
}

// clockTick is the unit of CPU time in /proc. It is the same on all Linux systems.
const clockTick = 10 * time.Millisecond

// cpuTime returns the CPU time that a process has used, in user mode and in the kernel.
func cpuTime(pid int) (time.Duration, error) {
	b, err := os.ReadFile(filepath.Join("/proc", strconv.Itoa(pid), "stat"))
	if err != nil {
		return 0, err
	}
	return parseCPU(string(b))
}

// parseCPU parses utime and stime in /proc/PID/stat. The second field is the name of the
// program in parentheses and may contain anything.
func parseCPU(stat string) (time.Duration, error) {
	fields := strings.Fields(stat[strings.LastIndexByte(stat, ')')+1:])
	const utime, stime = 11, 12 // field indexes, counted from the field after the name
	if len(fields) <= stime {
		return 0, fmt.Errorf("/proc/PID/stat has too few fields: %q", stat)
	}
	var ticks uint64
	for _, f := range fields[utime : stime+1] {
		n, err := strconv.ParseUint(f, 10, 64)
		if err != nil {
			return 0, fmt.Errorf("/proc/PID/stat has an invalid CPU time %q: %w", f, err)
		}
		ticks += n
	}
	return time.Duration(ticks) * clockTick, nil
}

// residentMemory returns the resident memory of a process in bytes.
func residentMemory(pid int) (int64, error) {
	b, err := os.ReadFile(filepath.Join("/proc", strconv.Itoa(pid), "statm"))
	if err != nil {
		return 0, err
	}
	return parseResident(string(b), int64(os.Getpagesize()))
}

// parseResident parses the second field of /proc/PID/statm, a number of pages.
func parseResident(statm string, pageSize int64) (int64, error) {
	fields := strings.Fields(statm)
	if len(fields) < 2 {
		return 0, fmt.Errorf("/proc/PID/statm has too few fields: %q", statm)
	}
	pages, err := strconv.ParseInt(fields[1], 10, 64)
	if err != nil {
		return 0, fmt.Errorf("/proc/PID/statm has an invalid page count %q: %w", fields[1], err)
	}
	return pages * pageSize, nil
}
