package localcluster

import "syscall"

// Attributes returns attributes that put a child into its own process group, so that Ctrl-C in the
// terminal reaches only the parent.
func Attributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{CreationFlags: syscall.CREATE_NEW_PROCESS_GROUP}
}
