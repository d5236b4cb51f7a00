package workflow

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"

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

// endsCommand reports whether a character could end a suggested command inside its quotes.
func endsCommand(r rune) bool { return r == '`' || !unicode.IsPrint(r) }

// rewindCommand returns the command that rewinds a job to a call, which is "" if it is unknown.
func rewindCommand(call string) string {
	_, name := history.SplitCall(call)
	switch {
	case call == "" || strings.ContainsFunc(name, endsCommand):
		name = "NAME"
	case !shellWord.MatchString(name):
		name = "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
	}
	return "`almanac event retry QUEUE --group workers --id ID --from-step " + name + "`"
}

// mismatch returns an error that only fails the attempt, so that a deploy can repair the code. It
// advises no rewind, which most such jobs do not need, and which starts their timers again.
func mismatch(difference, deploy string) error {
	return &Stuck{
		errors.New("the workflow does not match its history: " + difference),
		"; " + deploy + `; then retry the job, and only if it fails again, see "Repair a workflow" in the manual`,
	}
}

// callMismatch is the mismatch of a function that makes other calls than its history has.
func (r *replay) callMismatch(difference string) error {
	deploy := `guard a change of the code with Flow.Changed, as "Change a workflow" in the manual shows, ` +
		"and keep clocks, random values and I/O inside steps"
	if _, guard := r.nextStored(); guard != "" {
		deploy = fmt.Sprintf("if a rollback has removed the guard %q, the job has run under newer code: deploy that "+
			"guard again, with an empty step if its work must not run; otherwise, %s", guard, deploy)
	}
	return mismatch(difference, deploy)
}

// ValueMismatch is the mismatch of a call whose stored value the code no longer accepts.
func ValueMismatch(cause error) error {
	return mismatch(cause.Error(), "deploy code that accepts this value")
}

// ArgumentMismatch is the mismatch of a started job whose arguments the code no longer accepts. It
// does not name the rewind, which keeps the arguments.
func ArgumentMismatch(cause error) error {
	return &Stuck{
		fmt.Errorf("the workflow does not match its history: %v", cause),
		"; deploy code that accepts these arguments",
	}
}

// explainDeath adds a remedy to the function's error if a retry would replay a stored failure. It
// names only a failure that the error holds, because the function has handled the others.
func (r *replay) explainDeath(cause error) error {
	permanent := r.failed[:r.permanent]
	if i := slices.IndexFunc(permanent, func(c *Call) bool { return errors.Is(cause, c.failure) }); i >= 0 {
		return permanentFailure(cause, permanent[i])
	}
	if call := r.lastWithDeadChild(); call != "" {
		return &Stuck{cause, fmt.Sprintf(" (only if a dead child of %q is the cause, and the workflow has done "+
			"nothing in its place, retry the child, and then rewind this job with %s)", call, rewindCommand(call))}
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
