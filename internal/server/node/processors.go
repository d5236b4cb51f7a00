package node

import (
	"runtime"
	"sync"
	"time"

	"github.com/prometheus/procfs"
)

// cpuMonitor estimates how much idle CPU capacity is available to the node. It is safe for
// concurrent use.
type cpuMonitor struct {
	mu    sync.Mutex
	last  usage
	spare float64
}

// usage is a snapshot of the kernel's cumulative CPU time counters, in seconds.
type usage struct {
	at   time.Time
	idle float64 // idle time, summed over all CPUs of the machine
	own  float64 // CPU time used by this process
}

func newCPUMonitor() *cpuMonitor { return &cpuMonitor{spare: 1} }

// readUsage reads the CPU time counters from /proc. It fails on systems other than Linux.
func readUsage() (usage, error) {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return usage{}, err
	}
	machine, err := proc.Stat()
	if err != nil {
		return usage{}, err
	}
	self, err := proc.Self()
	if err != nil {
		return usage{}, err
	}
	own, err := self.Stat()
	u := usage{time.Now(), machine.CPUTotal.Idle + machine.CPUTotal.Iowait, own.CPUTime()}
	// Count the CPU time of low-priority (niced) processes as idle, because the kernel would give
	// that time to this node.
	if own.Nice <= 0 {
		u.idle += machine.CPUTotal.Nice
	}
	return u, err
}

// minUsageInterval is the shortest interval over which CPU usage is meaningful, because the kernel
// counts it in ticks of 10 ms.
const minUsageInterval = 200 * time.Millisecond

// Spare returns how many more CPUs the node could use, based on recent idle time. The result
// respects GOMAXPROCS, which may be lower than the machine's CPU count in a container. If the
// system provides no statistics, Spare returns 1.
func (p *cpuMonitor) Spare() float64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.last.at) < minUsageInterval {
		return p.spare
	}
	if now, err := readUsage(); err == nil {
		if !p.last.at.IsZero() {
			p.spare = now.spareSince(p.last, runtime.GOMAXPROCS(0))
		}
		p.last = now
	}
	return p.spare
}

// spareSince returns how many more CPUs the process could have used. The result is an average over
// the time between the snapshots `before` and u. The argument `allowed` is the process's CPU limit.
func (u usage) spareSince(before usage, allowed int) float64 {
	passed := u.at.Sub(before.at).Seconds()
	return max(0, min((u.idle-before.idle)/passed, float64(allowed)-(u.own-before.own)/passed))
}
