package localcluster

import "syscall"

// Attributes returns attributes that put a child into its own process group, so that Ctrl-C in the
// terminal reaches only the parent. The kernel kills the child when the parent exits, even if the
// parent is killed.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
