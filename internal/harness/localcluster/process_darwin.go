package localcluster

import "syscall"

// Attributes returns process attributes that put a child process into its own process group. Ctrl-C
// in the terminal then reaches only the parent. On macOS, the child keeps running if the parent is
// killed.
func Attributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }
