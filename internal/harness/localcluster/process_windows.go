package localcluster

import "syscall"

// Attributes puts a process into its own group, so that an interrupt at the terminal reaches
// only this process.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{CreationFlags: syscall.CREATE_NEW_PROCESS_GROUP}
}
