package events

import (
	"os/exec"
	"syscall"
)

func shellCommand(command string) *exec.Cmd {
	cmd := exec.Command("cmd")
	// Pass the command line verbatim, because cmd.exe does not understand how os/exec quotes
	// arguments.
	cmd.SysProcAttr = &syscall.SysProcAttr{CmdLine: `cmd /d /s /c "` + command + `"`}
	return cmd
}

// syntaxCheck returns nil, because cmd.exe cannot parse a command without running it.
func syntaxCheck(string) *exec.Cmd { return nil }

// missingProgram always returns "" on Windows. cmd.exe offers no way to check whether a built-in
// command exists without running it.
func missingProgram(string) string { return "" }

// cannotRun reports whether an exit status means that a program was not found.
func cannotRun(status int) bool { return status == 9009 }

// tooLarge returns false, because Windows does not limit the size of an environment.
func tooLarge(error) bool { return false }
