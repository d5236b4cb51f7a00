package localcluster

import "syscall"

// Attributes returns the attributes for starting a child process. The child gets its own process
// group, so that Ctrl-C in the terminal reaches only the parent. The kernel kills the child when
// the parent exits or is killed.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
