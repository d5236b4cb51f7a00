package localcluster

import "syscall"

// Attributes puts a process into its own group, so that an interrupt at the terminal reaches
// only this process. The child ends when this process ends, even if this process is killed.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
