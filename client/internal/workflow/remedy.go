package workflow

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/history"
)

// Stuck is the error of a workflow that a plain retry cannot help.
type Stuck struct {
	error
	// Remedy is the end of the error's text. It must survive when a long error is shortened.
	Remedy string
}

func (s *Stuck) Error() string { return s.error.Error() + s.Remedy }
func (s *Stuck) Unwrap() error { return s.error }

var shellWord = regexp.MustCompile(`^[\w./:@+][\w./:@+-]*$`)

// rewindCommand returns the command that rewinds a job to a call, which is "" if it is unknown.
func rewindCommand(call string) string {
	_, name := history.SplitCall(call)
	switch {
	case call == "":
		name = "NAME"
	case !shellWord.MatchString(name):
		name = "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
	}
	return "`almanac event retry QUEUE --group workers --id ID --from-step " + name + "`"
}

// mismatch returns an error that only fails the attempt, so that a deploy can repair the code. A
// rewind to the call `from` repairs the history instead.
func mismatch(from, format string, args ...any) error {
	return &Stuck{
		fmt.Errorf("the workflow does not match its history: %s", fmt.Sprintf(format, args...)),
		"; guard a change of the code with Flow.Changed, and keep clocks, random values and I/O inside steps; " +
			"to repair this job, rewind it with " + rewindCommand(from),
	}
}

// ValueMismatch is the mismatch of a call whose stored value the code no longer accepts.
func ValueMismatch(c *Call, cause error) error { return mismatch(c.id(), "%v", cause) }

// ArgumentMismatch is the mismatch of a started job whose arguments the code no longer accepts. It
// does not name the rewind, which keeps the arguments.
func ArgumentMismatch(cause error) error {
	return &Stuck{
		fmt.Errorf("the workflow does not match its history: %v", cause),
		"; deploy code that accepts these arguments",
	}
}

// explainDeath adds a remedy to the function's error if a retry would replay a stored failure. It
// prefers a failure that the error holds, because the function may have handled the others.
func (r *replay) explainDeath(cause error) error {
	permanent := r.failed[:r.permanent]
	if i := slices.IndexFunc(permanent, func(c *Call) bool { return errors.Is(cause, c.failure) }); i >= 0 {
		return permanentFailure(cause, permanent[i])
	}
	if call := r.lastWithDeadChild(); call != "" {
		return &Stuck{cause, fmt.Sprintf(" (a child of %q is dead, and a retry does not read its result again; "+
			"retry the child, and then rewind this job with %s)", call, rewindCommand(call))}
	}
	if len(permanent) > 0 {
		return permanentFailure(cause, permanent[len(permanent)-1])
	}
	return cause
}

func permanentFailure(cause error, c *Call) error {
	return &Stuck{cause, fmt.Sprintf(" (the failure of %q is permanent: the workflow has continued after it, "+
		"so a retry does not run it again; to run it again, rewind the job with %s)", c.id(), rewindCommand(c.id()))}
}

// lastWithDeadChild returns the last call that has collected a dead child, or "".
func (r *replay) lastWithDeadChild() string {
	isDead := func(result history.Result) bool { return result.Status == history.StatusDead }
	for _, e := range slices.Backward(r.entries) {
		if e.Collected != nil && slices.ContainsFunc(e.Collected.Results, isDead) {
			return e.Collected.Call
		}
	}
	return ""
}
