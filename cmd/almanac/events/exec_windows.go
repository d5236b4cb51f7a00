package events

import (
	"os/exec"
	"syscall"
)

func shellCommand(command string) *exec.Cmd {
	cmd := exec.Command("cmd")
	// Pass the command line verbatim, because cmd.exe does not understand the quoting of package
	// exec.
	cmd.SysProcAttr = &syscall.SysProcAttr{CmdLine: `cmd /d /s /c "` + command + `"`}
	return cmd
}

// syntaxCheck returns nil, because cmd.exe cannot parse a command without running it.
func syntaxCheck(string) *exec.Cmd { return nil }

// missingProgram returns "", because cmd.exe cannot look up its builtins without running them.
func missingProgram(string) string { return "" }

// cannotRun reports whether an exit status means that a program was not found.
func cannotRun(status int) bool { return status == 9009 }

// tooLarge returns false, because Windows does not limit the size of an environment.
func tooLarge(error) bool { return false }
