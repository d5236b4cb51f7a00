package program

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"time"
)

const (
	maxDepth   = 4
	iterations = 2
	// A step that hangs has the short limit. No other step reaches the long one.
	shortLimit = 100 * time.Millisecond
	longLimit  = time.Hour
)

// Case is a program, and the requests that its job receives.
type Case struct {
	Main    Statement `json:"main"`
	Signals []Signal  `json:"signals,omitempty"` // in the order in which they are sent
	// CancelAfter is the number of effects after which the job is cancelled, or 0 if it is not.
	CancelAfter int `json:"cancelAfter,omitempty"`
}

// Features are the parts of a program that not every interpreter has.
type Features struct {
	Branches     []Op
	Restarts     bool
	TimeLimits   bool
	JoinedErrors bool
}

// Generate returns the case of a seed.
//
// No result depends on timing. A step fails always, or at most in its first run, so a crash does
// not change its outcome. A receive has either a signal and ample time, or no signal.
func Generate(seed uint64, features Features) Case {
	g := &generator{Features: features, random: rand.New(rand.NewPCG(seed, 0))}
	restarts := g.restarts(3)
	// Each run repeats the whole program, which is therefore smaller.
	root := scope{depth: min(restarts, 1), inbox: g.name(), repeats: 1 + restarts}
	// Without the handler, most programs would end at an early failure or cancel.
	first := Statement{Op: Catch, Body: []Statement{g.statement(root), g.call(root, Step)}}
	c := Case{Main: g.restarting(restarts, Statement{Op: Sequence, Body: []Statement{first, g.statement(root)}})}
	for _, i := range g.random.Perm(len(g.signals)) {
		c.Signals = append(c.Signals, g.signals[i])
	}
	if g.oneIn(3) {
		c.CancelAfter = 1 + g.random.IntN(10)
		if !g.oneIn(3) {
			// Most cancels would otherwise end at the first step of a handler.
			markHandlers(&c.Main, false)
		}
	}
	return c
}

// markHandlers makes the steps of all catch and finally blocks cleanup steps.
func markHandlers(s *Statement, inHandler bool) {
	switch s.Op {
	case Step, Transaction:
		s.Cleanup = s.Cleanup || inHandler
	case Catch, Saga, Joined, Finally:
		markHandlers(&s.Body[0], inHandler)
		markHandlers(&s.Body[1], true)
	case Select: // A cleanup step cannot be abandoned.
	default:
		for i := range s.Body {
			markHandlers(&s.Body[i], inHandler)
		}
	}
}

type generator struct {
	Features
	random  *rand.Rand
	names   int
	signals []Signal
}

// scope describes the place of a statement.
type scope struct {
	depth   int
	repeats int // how often the statement can run
	// inbox is the prefix of the signals that the statement may receive, if there are any.
	// Each branch has its own, because a name must not have two open receives.
	inbox string
}

func pick[T any](g *generator, choices ...T) T { return choices[g.random.IntN(len(choices))] }

func (g *generator) oneIn(n int) bool { return g.random.IntN(n) == 0 }

func (g *generator) name() string {
	g.names++
	return "n" + strconv.Itoa(g.names)
}

// restarts returns how often a job restarts. One in n jobs does.
func (g *generator) restarts(n int) int {
	if !g.Restarts || !g.oneIn(n) {
		return 0
	}
	return pick(g, 1, 1, 2)
}

// restarting returns the main statement of a job that repeats its body after each restart.
func (g *generator) restarting(restarts int, body Statement) Statement {
	if restarts == 0 {
		return body
	}
	if !g.oneIn(4) {
		// Most bodies throw, and would never reach their restart.
		body = Statement{Op: Catch, Body: []Statement{body, {Op: Sleep, Name: g.name()}}}
	}
	// The handover is not cancellable, so no cancel is stored between it and the restart.
	handover := Statement{Op: Step, Name: Handover, Attempts: 1, Cleanup: true}
	return Statement{Op: Restart, Times: restarts, Body: []Statement{{Op: Sequence, Body: []Statement{body, handover}}}}
}

func (g *generator) statement(in scope) Statement {
	if in.depth == maxDepth || (in.depth > 1 && g.oneIn(5)) {
		return g.call(in, pick(g, Step, Step, Step, Transaction, All, Sleep, Receive, Receive))
	}
	ops := []Op{Sequence, Sequence, Sequence, Loop, If, Catch, Catch, Saga, Finally, Finally, Added}
	if in.depth > 1 {
		ops = append(ops, Children)
	}
	if g.JoinedErrors {
		ops = append(ops, Joined)
	}
	s := Statement{Op: pick(g, slices.Concat(ops, g.Branches, g.Branches)...)}
	in.depth++
	switch s.Op {
	case Loop:
		s.Times = iterations
		in.repeats *= iterations
		s.Body = []Statement{g.statement(in)}
	case Added:
		s.Name = g.name()
		s.Body = []Statement{g.statement(in)}
	case Children:
		s.Name = g.name()
		in.inbox = ""
		s.Body = []Statement{g.statement(in), g.restarting(g.restarts(3), g.statement(in))}
	case Joined:
		s.Body = []Statement{g.statement(in), g.statement(in)}
		if g.oneIn(2) {
			// Two errors would otherwise rarely meet.
			s.Body[1] = Statement{Op: Step, Name: g.name(), Attempts: 1, Cleanup: g.oneIn(2), Fails: Always}
		}
	case Join, Settle, Race:
		s.Body = []Statement{g.statement(g.branch(in)), g.statement(g.branch(in))}
	case Select:
		s.Body = []Statement{g.call(in, pick(g, Step, Receive)), g.call(in, pick(g, Step, Sleep))}
		for i := range s.Body {
			s.Body[i].Cleanup = false // A cleanup step cannot be abandoned.
		}
	default:
		s.Body = []Statement{g.statement(in), g.statement(in)}
	}
	return s
}

func (g *generator) branch(in scope) scope {
	if in.repeats > 1 {
		in.inbox = "" // The branch of the previous iteration may still be waiting.
	}
	if in.inbox != "" {
		in.inbox = g.name()
	}
	return in
}

func (g *generator) call(in scope, op Op) Statement {
	switch {
	case op == All:
		return Statement{Op: All, Body: g.steps(Step, 3)}
	case op == Step || op == Transaction:
		return g.steps(op, 1)[0]
	case op == Receive && in.inbox != "":
		return g.receive(in)
	}
	return Statement{Op: Sleep, Name: g.name(), MS: pick[int64](g, 0, 10, 50, 200)}
}

// steps returns n steps or transactions with equal options.
func (g *generator) steps(op Op, n int) (steps []Statement) {
	attempts, cleanup := pick(g, 1, 2, 3), g.oneIn(5)
	once := min(1, attempts-1)
	for range n {
		fails := pick(g, 0, 0, 0, 0, once, once, Always)
		steps = append(steps, Statement{Op: op, Name: g.name(), Attempts: attempts, Cleanup: cleanup, Fails: fails})
	}
	if g.TimeLimits {
		g.limit(steps)
	}
	return steps
}

// limit sometimes gives steps a time limit. If that is short, they all hang, because a busy machine
// could make a healthy step exceed it.
func (g *generator) limit(steps []Statement) {
	var hangs Hang
	limit, attempts := shortLimit, steps[0].Attempts
	switch {
	case g.oneIn(80): // It takes seconds to abandon a step.
		hangs = Ignoring
		attempts = 1
	case g.oneIn(25):
		hangs = Heeding
		attempts = min(attempts, 2)
	case g.oneIn(4):
		limit = longLimit
	default:
		return
	}
	for i := range steps {
		steps[i].MS = limit.Milliseconds()
		steps[i].Attempts = attempts
		steps[i].Hangs = hangs
		if hangs != "" {
			steps[i].Fails = 0
		}
	}
}

func (g *generator) receive(in scope) Statement {
	if g.oneIn(4) {
		return Statement{Op: Receive, Signals: []string{in.inbox + "-never"}, MS: 50}
	}
	x, y := in.inbox+"-x", in.inbox+"-y"
	names := pick(g, []string{x}, []string{y}, []string{x, y})
	// The receive can take any of its names, and must leave enough signals for the others.
	for _, name := range slices.Repeat(names, in.repeats) {
		g.signals = append(g.signals, Signal{Name: name, Value: pick(g, "", g.name(), g.name())})
	}
	return Statement{Op: Receive, Signals: names, MS: pick(g, 0, time.Hour.Milliseconds())}
}
