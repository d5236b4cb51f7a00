// Package powercut tests durability by simulating a power loss on real nodes. Each node has its
// data directory on its own file system, in a mounted image file. A test freezes the process, shuts
// the file system down without a flush, and only then kills the process. Freezing comes first so
// that the node cannot act on the results of I/O to a file system that is already shut down.
//
// After the restart, all acknowledged writes must be present. As a control, the tests must detect a
// build that does not fsync. Other tests use disks on which fsync fails. The package contains only
// tests, and they require root on Linux and ALMANAC_POWER=1.
//
// The tests need the build tag e2e.
package powercut
