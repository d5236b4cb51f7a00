//go:build unix

package engine

import "golang.org/x/sys/unix"

// maxOpenFiles returns how many files this process may have open, connections included. At its start, Go
// has raised that as far as the system allows.
func maxOpenFiles() int {
	var files unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &files); err != nil {
		return unlimitedFiles
	}
	return int(min(uint64(files.Cur), unlimitedFiles))
}
