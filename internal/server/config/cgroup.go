package config

import (
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/internal/server/node"
)

// fitMemory lowers the default memory budget to three quarters of the cgroup's memory limit. The
// rest is left for the executable and the kernel's buffers. A limit of 0 means that there is no
// limit.
//
// If the user has set the budget explicitly, fitMemory does not change it. If the budget does not
// fit, fitMemory adds a warning.
func (c *Config) fitMemory(limit int64, explicit bool) {
	if limit == 0 {
		return
	}
	fitting := limit / 4 * 3
	if !explicit {
		c.Node.Memory = max(min(c.Node.Memory, fitting), node.MinMemory)
	}
	const risk = "the kernel may kill the node under load"
	switch {
	case fitting < node.MinMemory:
		c.Warnings = append(c.Warnings, fmt.Sprintf(
			"the memory limit of the container (cgroup) is only %d MiB, so %s; raise it to at least %d MiB",
			limit>>20, risk, (c.Node.Memory/3*4)>>20+1))
	case c.Node.Memory > limit:
		c.Warnings = append(c.Warnings, fmt.Sprintf(
			"--memory of %d MiB exceeds the container's (cgroup's) memory limit of %d MiB, so %s; raise the limit, "+
				"or omit --memory", c.Node.Memory>>20, limit>>20, risk))
	}
}

// cgroupMemoryLimit returns the lowest memory limit of this process's cgroup and its ancestors, in
// bytes. It returns 0 if there is no limit. It supports cgroup v1 and v2. The parameter `root` is
// the file system that contains /proc and /sys.
func cgroupMemoryLimit(root fs.FS) (lowest int64) {
	membership, _ := fs.ReadFile(root, "proc/self/cgroup") // Only Linux has this file.
	for line := range strings.Lines(string(membership)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // hierarchy ID, controllers, path
		if len(fields) < 3 {
			continue
		}
		mount, file := "sys/fs/cgroup", "memory.max"
		if slices.Contains(strings.Split(fields[1], ","), "memory") {
			mount, file = "sys/fs/cgroup/memory", "memory.limit_in_bytes"
		} else if fields[1] != "" {
			continue
		}
		// Check the cgroup's directory and each parent directory up to the cgroup root.
		//
		// This also works in a container without a cgroup namespace. There, /proc shows the
		// cgroup's path on the host, but the container's own cgroup is mounted at the root.
		for dir := path.Clean("/" + fields[2]); ; dir = path.Dir(dir) {
			text, _ := fs.ReadFile(root, path.Join(mount, dir, file))
			// Without a limit, v2 reports "max", and v1 reports a number just below 2^63.
			limit, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
			if err == nil && limit > 0 && limit < 1<<62 && (lowest == 0 || limit < lowest) {
				lowest = limit
			}
			if dir == "/" {
				break
			}
		}
	}
	return lowest
}
