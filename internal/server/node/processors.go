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
	if own.Nice <= 0 { // lower-priority work yields to the node, so it counts as idle
		u.idle += machine.CPUTotal.Nice
	}
	return u, err
}

// minUsageInterval is the shortest interval over which CPU usage is meaningful, because the kernel
// counts it in ticks of 10 ms.
const minUsageInterval = 200 * time.Millisecond

// Spare returns the number of CPUs that were recently idle and that the node may use. In a
// container, the node may be limited to fewer CPUs than the machine has. If the system provides no
// statistics, Spare returns 1.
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

// spareSince returns the average number of idle CPUs between two snapshots that were available to a
// process limited to allowed CPUs.
func (u usage) spareSince(before usage, allowed int) float64 {
	passed := u.at.Sub(before.at).Seconds()
	return max(0, min((u.idle-before.idle)/passed, float64(allowed)-(u.own-before.own)/passed))
}
