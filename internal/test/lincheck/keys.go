package lincheck

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// Forever is the return time of an operation that never returned. It may take effect at any
// time after its call.
const Forever = time.Duration(1<<63 - 1)

// Op is the kind of an operation on a key.
type Op uint8

// These are the kinds of operations.
const (
	Get         Op = iota + 1
	Put            // writes Value
	Delete         // Output.Present reports whether the key existed
	CompareSwap    // writes Value if the key contains Expect, or if it does not exist and Absent is set
)

// Input is the request of an operation.
type Input struct {
	Op     Op
	Key    string
	Value  string
	Expect string
	Absent bool
}

// Output is the response to an operation.
type Output struct {
	// Unknown is set if the outcome is unknown: the operation may have taken effect, may still do
	// so, or never will. For an operation that definitely had no effect, set Rejected instead.
	Unknown  bool
	Rejected bool
	Present  bool   // for a get: the key exists; for a delete: it existed
	Value    string // for a get
	Swapped  bool   // for a compare-and-swap: the comparison succeeded
	// Revision is the revision of a write, if the client received one. CheckKeys ignores it.
	Revision uint64
}

// Operation is a request and its response. Call and Return are monotonic times from one Recorder.
type Operation struct {
	Client       int
	Input        Input
	Output       Output
	Call, Return time.Duration
}

// Transaction returns a write as a transaction. It returns false if the operation wrote nothing.
func (o *Operation) Transaction() (t Transaction, ok bool) {
	t = Transaction{
		Client: o.Client, Revision: o.Output.Revision, Unknown: o.Output.Unknown, Call: o.Call, Return: o.Return,
	}
	t.Changes = []Change{{Key: o.Input.Key, Value: o.Input.Value, Delete: o.Input.Op == Delete}}
	switch {
	case o.Output.Rejected || o.Input.Op == Get:
		return t, false
	case o.Output.Unknown:
		return t, true
	case o.Input.Op == Delete:
		return t, o.Output.Present
	}
	return t, o.Input.Op == Put || o.Output.Swapped
}

// register is the state of a key.
type register struct {
	present bool
	value   string
}

func (r register) String() string {
	if !r.present {
		return "absent"
	}
	return fmt.Sprintf("%q", r.value)
}

// Verdict is the result of CheckKeys.
type Verdict struct {
	Result        porcupine.CheckResult // Ok, Illegal, or Unknown if the check timed out
	Key           string                // the first key whose result is not Ok, in byte order
	Visualization string                // path of an HTML visualization of that key's history; may be empty
}

// OK reports whether the history of every key is linearizable.
func (v Verdict) OK() bool { return v.Result == porcupine.Ok }

// String returns the verdict as one line for a failed test.
func (v Verdict) String() string {
	if v.OK() {
		return "linearizable"
	}
	s := fmt.Sprintf("key %q: not linearizable", v.Key)
	if v.Result == porcupine.Unknown {
		s = fmt.Sprintf("key %q: the check timed out", v.Key)
	}
	if v.Visualization != "" {
		s += ", see " + v.Visualization
	}
	return s
}

// CheckKeys uses Porcupine to check that the operations on each key are linearizable. It spends at
// most timeout on each key; 0 means no limit. For the first key that fails, it writes a
// visualization of the history to a file in dir, or in the system's temporary directory if dir is
// empty.
func CheckKeys(history []Operation, timeout time.Duration, dir string) (Verdict, error) {
	byKey := make(map[string][]porcupine.Operation)
	for _, op := range history {
		if op.Output.Rejected || op.Output.Unknown && op.Input.Op == Get {
			continue
		}
		if op.Output.Unknown {
			op.Return = Forever
		}
		byKey[op.Input.Key] = append(byKey[op.Input.Key], porcupine.Operation{
			ClientId: op.Client, Input: op.Input, Output: op.Output,
			Call: int64(op.Call), Return: int64(op.Return),
		})
	}
	keys := make([]string, 0, len(byKey))
	for k := range byKey {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	verdict := Verdict{Result: porcupine.Ok}
	for _, k := range keys {
		result := porcupine.CheckOperationsTimeout(keyModel, byKey[k], timeout)
		if result == porcupine.Ok || verdict.Result == porcupine.Illegal ||
			result == verdict.Result { // keep the first key with the worst result
			continue
		}
		verdict = Verdict{Result: result, Key: k}
		if result == porcupine.Illegal {
			break
		}
	}
	if verdict.OK() {
		return verdict, nil
	}
	path, err := visualize(byKey[verdict.Key], timeout, dir)
	verdict.Visualization = path
	return verdict, err
}

func visualize(ops []porcupine.Operation, timeout time.Duration, dir string) (string, error) {
	last := int64(0)
	for _, op := range ops {
		last = max(last, op.Call)
		if op.Return != int64(Forever) {
			last = max(last, op.Return)
		}
	}
	ops = slices.Clone(ops)
	slices.SortStableFunc(ops, func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })
	for i := range ops { // draw operations that never returned as ending just after all others
		ops[i].Return = min(ops[i].Return, last+1)
	}
	_, info := porcupine.CheckOperationsVerbose(keyModel, ops, timeout)
	f, err := os.CreateTemp(dir, "lincheck-*.html")
	if err != nil {
		return "", err
	}
	if err := porcupine.Visualize(keyModel, info, f); err != nil {
		f.Close()
		return "", err
	}
	return f.Name(), f.Close()
}

// keyModel models a key as a register. An operation whose return time is Forever can always be
// linearized at the end of the history, where it has no visible effect.
var keyModel = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, input, output any) (bool, any) {
		return step(state.(register), input.(Input), output.(Output))
	},
	DescribeOperation: func(input, output any) string { return describe(input.(Input), output.(Output)) },
	DescribeState:     func(state any) string { return state.(register).String() },
}

func step(r register, in Input, out Output) (bool, register) {
	switch in.Op {
	case Get:
		return out == Output{Present: r.present, Value: r.value}, r
	case Put:
		return true, register{present: true, value: in.Value}
	case Delete:
		return out.Unknown || out.Present == r.present, register{}
	case CompareSwap:
		holds := r == register{present: !in.Absent, value: in.Expect}
		if !out.Unknown && out.Swapped != holds {
			return false, r
		}
		if holds {
			r = register{present: true, value: in.Value}
		}
		return true, r
	}
	return false, r
}

func describe(in Input, out Output) string {
	var call, result string
	switch in.Op {
	case Get:
		call, result = "get", register{present: out.Present, value: out.Value}.String()
	case Put:
		call, result = fmt.Sprintf("put %q", in.Value), "ok"
	case Delete:
		call, result = "delete", fmt.Sprintf("found %v", out.Present)
	case CompareSwap:
		expect := register{present: !in.Absent, value: in.Expect}
		call, result = fmt.Sprintf("if %v put %q", expect, in.Value), fmt.Sprintf("swapped %v", out.Swapped)
	default:
		call = fmt.Sprintf("operation %d", in.Op)
	}
	if out.Unknown {
		result = "unknown"
	}
	return call + " → " + result
}
