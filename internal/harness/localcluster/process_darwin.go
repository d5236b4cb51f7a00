package localcluster

import "syscall"

// Attributes puts a process into its own group, so that an interrupt at the terminal reaches
// only this process. On macOS the child survives if this process is killed.
func Attributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
