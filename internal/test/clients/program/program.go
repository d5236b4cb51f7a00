// Package program describes workflows as data, so that the clients of all languages can interpret
// the same ones. It generates them from seeds, and has the reference run that defines their
// effects. It knows nothing of nodes, workers or replays.
package program

import (
	"crypto/sha256"
	"fmt"
	"strconv"
	"strings"
	"time"
)

// Op is the kind of a statement.
type Op string

// These statements are calls. The function sees the result of each.
const (
	Step        Op = "step"        // has an effect, and returns its name
	Transaction Op = "transaction" // is like a step, and also adds 1 to a key
	Sleep       Op = "sleep"
	Receive     Op = "receive"
	Children    Op = "children" // runs each statement of the body in a child workflow
	All         Op = "all"      // runs steps with equal options in parallel, and waits for all
)

// These statements are the control flow that all languages have. A and B are their body.
const (
	Sequence Op = "sequence"
	Loop     Op = "loop"    // repeats A, and appends the iteration to the names of its calls
	If       Op = "if"      // runs A or B, depending on all that the function has seen
	Catch    Op = "catch"   // try { A } catch { B }
	Saga     Op = "saga"    // try { A } catch { B; throw }
	Joined   Op = "joined"  // is like Saga, but if B fails too, it throws both errors together
	Finally  Op = "finally" // try { A } finally { B }
	Added    Op = "added"   // runs A if the worker's Deploy has it
)

// Restart runs A, and then restarts the workflow with [Job.Next], unless Times is 0. It can only be
// the main statement of a job.
const Restart Op = "restart"

// Handover is the name of the step with which a generated run ends before its restart. The restart
// erases the history, so this step is the test's last chance to read it.
const Handover = "handover"

// These statements run their body as concurrent branches. Only Select stops any of those.
const (
	Join   Op = "join"   // ends with the last branch, or with the first error
	Settle Op = "settle" // ends with the last branch, and throws a cancel or else the first listed error
	Race   Op = "race"   // ends with the first branch
	Select Op = "select" // is a race of single calls, and abandons the losers; only asyncio has it
)

// Deploy is the version of a worker's code. It determines the behaviour of Added.
type Deploy string

// These are the versions.
const (
	Original  Deploy = "original"  // skips the statement
	Unguarded Deploy = "unguarded" // runs it
	Guarded   Deploy = "guarded"   // runs it if the call "changed" returns true
)

// Always is the value of Statement.Fails for a step that never succeeds.
const Always = 999

// Hang says how a step hangs after its effect. Such a step has a time limit, and never succeeds.
type Hang string

// These are the ways to hang.
const (
	Heeding  Hang = "heeding"  // fails as soon as it is told of its limit
	Ignoring Hang = "ignoring" // returns its name after IgnoringFor
)

// IgnoringFor is far longer than a worker waits for a step that has exceeded its limit.
const IgnoringFor = 10 * time.Second

// TimeLimit is what a function sees of a failure that has these words. The rest of that message
// depends on the language.
const TimeLimit = "time limit"

// FailedChild is what a function sees of a child that has not succeeded.
const FailedChild = "failed"

// Statement is a node of a program's syntax tree.
type Statement struct {
	Op   Op          `json:"op"`
	Name string      `json:"name,omitempty"`
	Body []Statement `json:"body,omitempty"`

	Fails    int      `json:"fails,omitempty"` // the number of a step's first runs that fail
	Attempts int      `json:"attempts,omitempty"`
	Cleanup  bool     `json:"cleanup,omitempty"` // the step is not cancellable
	Hangs    Hang     `json:"hangs,omitempty"`
	MS       int64    `json:"ms,omitempty"`      // the length of a sleep, or the timeout of another call
	Signals  []string `json:"signals,omitempty"` // the sorted names that a receive accepts
	Times    int      `json:"times,omitempty"`   // the number of iterations or restarts
}

func (s Statement) isWait() bool { return s.Op == Sleep || s.Op == Receive || s.Op == Children }

func (s Statement) hasEffect() bool { return s.Op != Sleep && s.Op != Receive }

// Succeeds reports whether a step or a transaction succeeds within its attempts.
func (s Statement) Succeeds() bool { return s.Hangs == "" && s.Fails < s.Attempts }

// Runs returns how often a step runs if no delivery is lost.
func (s Statement) Runs() int {
	if !s.Succeeds() {
		return s.Attempts
	}
	return s.Fails + 1
}

// Job is the argument of the workflow that interprets programs.
type Job struct {
	// Path names the job in its effects. Unlike a child's ID, it is known in advance.
	Path string    `json:"path"`
	Main Statement `json:"main"`
	Seen Seen      `json:"seen,omitempty"` // what the earlier runs have seen
}

// Next returns the argument of a restart. Each run has its own path, and the same names of calls.
func (j Job) Next(seen Seen) Job {
	j.Path += "/next"
	j.Main.Times--
	j.Seen = seen
	return j
}

// Restarts reports whether the function ends with a restart, unless it throws.
func (j Job) Restarts() bool { return j.Main.Op == Restart && j.Main.Times > 0 }

// Children returns the jobs of the call with the given name and body.
func (j Job) Children(name string, body []Statement) (children []Job) {
	for i, main := range body {
		children = append(children, Job{Path: j.Path + "/" + name + "/" + strconv.Itoa(i), Main: main})
	}
	return children
}

// Signal is a signal that a job receives. Its value may be empty.
type Signal struct {
	Name  string `json:"name"`
	Value string `json:"value,omitempty"`
}

// Seen is the only variable of a program, and all branches share it. It consists of the last result
// that the function has seen, after a hash of all earlier ones. It is the input of each step and
// the result of the job, so both reveal a replay that has seen other results, or another order.
//
// A cancel does not change it. A cancel wakes several branches at once, and their order would
// depend on the language.
type Seen string

// Add records a result.
func (s *Seen) Add(result string) {
	hash := sha256.Sum256([]byte(*s))
	*s = Seen(fmt.Sprintf("%x:%s", hash[:4], result))
}

// Last returns the last result.
func (s Seen) Last() string {
	_, result, _ := strings.Cut(string(s), ":")
	return result
}

// Choose returns the statement that an If runs.
func (s Seen) Choose(body []Statement) Statement {
	if s < "8" {
		return body[0]
	}
	return body[1]
}
