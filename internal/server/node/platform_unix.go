//go:build unix

package node

import "golang.org/x/sys/unix"

// disk returns the size and the free space, in bytes, of the file system that holds the data
// directory. It returns zeros if they cannot be determined.
func (s *stores) disk() (size, free uint64) {
	var fs unix.Statfs_t
	if unix.Statfs(s.dir.Path(), &fs) != nil {
		return 0, 0
	}
	return fs.Blocks * uint64(fs.Bsize), fs.Bavail * uint64(fs.Bsize)
}
