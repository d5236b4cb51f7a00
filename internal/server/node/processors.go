package node

import (
	"runtime"
	"sync"
	"time"

	"github.com/prometheus/procfs"
)

// cpuMonitor knows how much processor time the node could have besides what it uses. Safe for
// concurrent use.
type cpuMonitor struct {
	mu    sync.Mutex
	last  usage
	spare float64
}

// usage is what the kernel has counted until some time, in seconds.
type usage struct {
	at   time.Time
	idle float64 // of all processors of the machine
	own  float64 // used by this process
}

func newCPUMonitor() *cpuMonitor { return &cpuMonitor{spare: 1} }

// readUsage fails on other systems than Linux.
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
	if own.Nice <= 0 { // work of a lower priority gives way to the node
		u.idle += machine.CPUTotal.Nice
	}
	return u, err
}

// minUsageInterval is the shortest time over which usage says something, because the kernel counts it in
// ticks of 10 ms.
const minUsageInterval = 200 * time.Millisecond

// Spare returns how many processors were idle lately, as far as the node may use them: in a
// container it may have fewer than the machine. Where the system does not tell, one counts as idle.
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

// spareSince returns how many processors a process that may use so many has left idle, on average.
func (u usage) spareSince(before usage, allowed int) float64 {
	passed := u.at.Sub(before.at).Seconds()
	return max(0, min((u.idle-before.idle)/passed, float64(allowed)-(u.own-before.own)/passed))
}
