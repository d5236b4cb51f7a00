//go:build unix

package engine

import "golang.org/x/sys/unix"

// maxOpenFiles returns the process's limit on open file descriptors, including network connections.
// The Go runtime has already raised the soft limit at startup, as far as the system allows.
func maxOpenFiles() int {
	var files unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &files); err != nil {
		return unlimitedFiles
	}
	return int(min(uint64(files.Cur), unlimitedFiles))
}
