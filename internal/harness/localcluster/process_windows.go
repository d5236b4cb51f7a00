package localcluster

import "syscall"

// Attributes returns the process attributes for starting a child process. They put the child into
// its own process group, so that Ctrl-C in the terminal reaches only the parent.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{CreationFlags: syscall.CREATE_NEW_PROCESS_GROUP}
}
