//go:build !windows

package events

import (
	"errors"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
)

func shellCommand(command string) *exec.Cmd { return exec.Command("/bin/sh", "-c", command) }

// syntaxCheck returns an exec.Cmd that checks the syntax of a shell command without running the
// command.
func syntaxCheck(command string) *exec.Cmd { return exec.Command("/bin/sh", "-n", "-c", command) }

// firstProgram captures the first word of a shell command, if that word is a literal. It does not
// match a function definition.
var firstProgram = regexp.MustCompile(`^\s*([\w./+-]+)(?:\s*$|\s+[^\s(]|[;<>|&])`)

// missingProgram checks whether the shell can run the first program in a command. If not, it
// returns the program's name, and otherwise "". It skips the check if the command contains "||",
// because the part after "||" may still work.
func missingProgram(command string) string {
	m := firstProgram.FindStringSubmatch(command)
	// Skip the check if the first word consists only of digits. Such a word is not a program but
	// the file descriptor of a redirection, as in 2>log.
	if m == nil || strings.Contains(command, "||") || strings.Trim(m[1], "0123456789") == "" {
		return ""
	}
	check := `command -v -- "$1"` // also finds keywords and builtins
	if strings.Contains(m[1], "/") {
		check = `test -f "$1" && test -x "$1"`
	}
	if err := exec.Command("/bin/sh", "-c", check, "sh", m[1]).Run(); errors.As(err, new(*exec.ExitError)) {
		return m[1]
	}
	return ""
}

// cannotRun reports whether an exit status means that a program is not executable or not found.
func cannotRun(status int) bool { return status == 126 || status == 127 }

// tooLarge reports whether a process did not start because of the size of its environment.
func tooLarge(err error) bool { return errors.Is(err, syscall.E2BIG) }
