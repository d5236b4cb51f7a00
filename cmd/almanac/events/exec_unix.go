//go:build !windows

package events

import (
	"errors"
	"os/exec"
	"syscall"
)

func shellCommand(command string) *exec.Cmd { return exec.Command("/bin/sh", "-c", command) }

// syntaxCheck returns a process that fails if the shell cannot parse a command.
func syntaxCheck(command string) *exec.Cmd { return exec.Command("/bin/sh", "-n", "-c", command) }

// cannotRun reports whether an exit status means that a program is not executable or not found.
func cannotRun(status int) bool { return status == 126 || status == 127 }

// tooLarge reports whether a process did not start because of the size of its environment.
func tooLarge(err error) bool { return errors.Is(err, syscall.E2BIG) }
