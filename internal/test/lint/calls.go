package lint

import (
	"go/ast"
	"slices"
	"strconv"
	"strings"
)

// mustBePure reports whether a package must be deterministic and free of side effects. This applies
// to the core layer, the state machines, the timestamp oracle and the machine of delivery sessions.
func mustBePure(dir string) bool {
	f := layerOf(dir)
	if f == core || f == statemachine {
		return true
	}
	return dir == "internal/cluster/oracle" || dir == "internal/route/session"
}

// impureImports are packages that pure packages may not import.
var impureImports = []string{
	"os", "net", "io/ioutil", "syscall", "context", "sync", "math/rand", "math/rand/v2", "crypto/rand", "log",
	"runtime",
}

// impureCalls are functions that pure packages may not call, although they may import the package.
var impureCalls = map[string][]string{
	"time": {"Now", "Sleep", "Since", "Until", "After", "AfterFunc", "Tick", "NewTimer", "NewTicker"},
}

// impureAllowed lists the exceptions to Purity. A key is a directory followed by an import path or
// a function, and its value is the reason for the exception.
var impureAllowed = map[string]string{
	"internal/core/clock sync":            "all nodes of a test share the manual clock",
	"internal/core/clock sync/atomic":     "all goroutines of a node read its clock",
	"internal/core/clock time.Now":        "this package implements the system clock",
	"internal/core/clock time.Since":      "this package implements the system clock",
	"internal/statemachine/raft log/slog": "the Raft library logs to the host's logger, which cannot affect state",
	"internal/statemachine/raft context":  "slog requires a context argument",
}

// Purity checks that pure packages use no goroutine, lock, wall clock, randomness, file, socket
// or context.
func Purity(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.product() {
		if !mustBePure(f.Dir) {
			continue
		}
		report := func(n ast.Node, what string) {
			if impureAllowed[f.Dir+" "+what] == "" {
				out = append(out, t.at(n, "%s must be pure, but uses %s", f.Dir, what))
			}
		}
		for i, p := range f.Imports() {
			if slices.ContainsFunc(impureImports, func(banned string) bool { return isUnder(p, banned) }) {
				report(f.AST.Imports[i], p)
			}
		}
		names := packageNames(f)
		ast.Inspect(f.AST, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.GoStmt:
				report(n, "go statement")
			case *ast.SelectStmt:
				report(n, "select statement")
			case *ast.ChanType:
				report(n, "channel")
			case *ast.SelectorExpr:
				if p, name := qualifiedName(names, n); slices.Contains(impureCalls[p], name) {
					report(n, p+"."+name)
				}
			}
			return true
		})
	}
	return out
}

// injectedImports are the packages that give access to the disk, the network and randomness. The
// layers from disk to route must receive these facilities from their callers instead.
var injectedImports = []string{"os", "net", "syscall", "math/rand", "math/rand/v2", "crypto/rand", "log"}

// injectedCalls are the functions that bypass the clock which the layers from disk to route receive
// from their callers. Timers that only wake a goroutine are allowed, and so is computing the time
// left until a context's deadline.
var injectedCalls = map[string][]string{"time": {"Now", "Since", "Sleep"}}

// injectionExceptions lists the exceptions to Injection, in the same format as impureAllowed.
var injectionExceptions = map[string]string{
	"internal/network/transport net":          "the gRPC transport opens sockets",
	"internal/network/transport math/rand/v2": "the default random source, if the caller passes none",
	"internal/network/transport time.Now":     "sockets operate in real time",
	"internal/network/transport time.Since":   "sockets operate in real time",
	"internal/network/ports net":              "it opens the ports of a node",
	"internal/network/ports os":               "to recognize the error for an unavailable address",
	"internal/network/ports syscall":          "to recognize the error for an unavailable address",
	"internal/network/ports time.Now":         "sockets operate in real time",
	"internal/network/socket net":             "it reads and writes sockets",
	"internal/network/socket os":              "it reads and writes sockets",
	"internal/network/socket syscall":         "it reads and writes sockets",
	"internal/cluster/load math/rand/v2":      "a generator with a fixed seed samples keys",
	"internal/cluster/dispatch math/rand/v2":  "a generator with a fixed seed orders the partitions",
	"internal/route/router math/rand/v2":      "jitter between attempts",
	"internal/route/events crypto/rand":       "webhook IDs must differ between clusters",
	"internal/route/events math/rand/v2":      "to choose a partition for events without a key",
	"internal/disk/statestore os":             "the disk layer opens files",
	"internal/disk/statestore syscall":        "to recognize the error for a bad sector",
	"internal/disk/datadir math/rand/v2":      "a generator with a fixed seed fills the ballast",
	"internal/disk/pebbleengine os":           "the disk layer opens files",
	"internal/disk/pebbleengine syscall":      "to recognize the error for a full disk",
	"internal/disk/logstore os":               "the disk layer opens files",
	"internal/disk/datadir os":                "the disk layer opens files",
	"internal/disk/datadir syscall":           "to lock the data directory",
	"internal/disk/certs os":                  "the disk layer opens files",
	"internal/disk/audit os":                  "the disk layer opens files",
	"internal/disk/archive os":                "the disk layer opens files",
	"internal/disk/archive syscall":           "to recognize the error for a full disk",
	"internal/disk/archive time.Now":          "the keys of S3 expire in real time",
	"internal/disk/archive crypto/rand":       "the names of encrypted chunks must be unpredictable",
	"internal/disk/certs crypto/rand":         "to generate private keys",
	"internal/disk/journal os":                "the disk layer opens files",
	"internal/disk/journal crypto/rand":       "clients must not be able to predict the salt of the journal",
	"internal/network/tlsconn net":            "it encrypts connections",
}

// Injection checks that the layers from disk to route use only the clock, randomness, network and
// disk that their callers pass to them. This dependency injection lets a single seed determine the
// whole run of a simulated cluster.
func Injection(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.product() {
		if layer := layerOf(f.Dir); layer < disk || layer > route || mustBePure(f.Dir) {
			continue
		}
		report := func(n ast.Node, what string) {
			if injectionExceptions[f.Dir+" "+what] == "" {
				out = append(out, t.at(n, "%s uses %s directly: inject this dependency", f.Dir, what))
			}
		}
		for i, p := range f.Imports() {
			if slices.Contains(injectedImports, p) {
				report(f.AST.Imports[i], p)
			}
		}
		names := packageNames(f)
		ast.Inspect(f.AST, func(n ast.Node) bool {
			if sel, ok := n.(*ast.SelectorExpr); ok {
				if p, name := qualifiedName(names, sel); slices.Contains(injectedCalls[p], name) {
					report(n, p+"."+name)
				}
			}
			return true
		})
	}
	return out
}

// panicsAllowed lists the functions outside package invariant that may panic, each with its
// reason.
var panicsAllowed = map[string]string{
	"internal/test/tier/settings.go Enabled": "TestMain calls it, and has no test that could fail",
	"internal/statemachine/chain/machine.go (*Machine).broken": "a violated invariant or an unreadable log, " +
		"reported as an error that identifies the range",
	"internal/statemachine/raft/logger.go (*logger).broken": "the Raft library reports violated invariants to its " +
		"logger and requires that the call does not return; the error identifies the range",
	"internal/statemachine/raft/machine.go (*Machine).broken": "a violated invariant; the error identifies the range",
	"internal/statemachine/raft/step.go (*received).panicLostLog": "the disk lost acknowledged entries; the " +
		"node needs new stores",
	"internal/cluster/replica/apply.go (*applier).applyTo": "a violated invariant: a gap in the log",
	"internal/cluster/replica/writes.go encodeInternal": "a violated invariant: an internal command cannot be " +
		"encoded",
}

// exitCalls are the functions that terminate the process or panic.
var exitCalls = map[string][]string{
	"os":  {"Exit"},
	"log": {"Fatal", "Fatalf", "Fatalln", "Panic", "Panicf", "Panicln"},
}

// testCommands are the programs that tests run, and that need an exit status.
var testCommands = []string{
	"internal/test/mutation/gotest", "internal/test/clients/driver", "internal/test/compat/unnamed",
}

// Exits checks that only code in cmd/ terminates the process, and that other code panics only for a
// violated invariant.
func Exits(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.product() {
		if isUnder(f.Dir, "cmd") || isUnder(f.Dir, "internal/core/invariant") ||
			slices.Contains(testCommands, f.Dir) {
			continue
		}
		names := packageNames(f)
		for _, decl := range f.AST.Decls {
			where := f.Path + " " + funcName(decl)
			ast.Inspect(decl, func(n ast.Node) bool {
				call, ok := n.(*ast.CallExpr)
				if !ok {
					return true
				}
				switch fun := call.Fun.(type) {
				case *ast.Ident:
					if fun.Name == "panic" && panicsAllowed[where] == "" {
						out = append(out, t.at(n, "panics: return an error, or use internal/core/invariant"))
					}
				case *ast.SelectorExpr:
					if p, name := qualifiedName(names, fun); slices.Contains(exitCalls[p], name) &&
						!isUnder(f.Dir, "examples") {
						out = append(out, t.at(n, "calls %s.%s: only cmd/ may terminate the process", p, name))
					}
				}
				return true
			})
		}
	}
	return out
}

// sleepsAllowed lists the test files that may call time.Sleep, each with its reason.
var sleepsAllowed = map[string]string{
	"internal/test/clients/driver/interpreter.go":  "it runs steps that ignore their time limits",
	"internal/cluster/placement/create_test.go":    "it advances the fake clock of package synctest",
	"internal/gateway/etcd/lease_test.go":          "it advances the fake clock of package synctest",
	"internal/gateway/etcd/watch_test.go":          "it advances the fake clock of package synctest",
	"internal/gateway/subscriber/lease_test.go":    "it advances the fake clock of package synctest",
	"internal/route/events/records_stream_test.go": "it advances the fake clock of package synctest",
	"internal/route/events/records_wake_test.go":   "it advances the fake clock of package synctest",
	"internal/route/leases/leases_test.go":         "it advances the fake clock of package synctest",
	"internal/test/e2e/watch_test.go":              "it sets the length of outages and the rate of writes",
}

// Sleeps checks that no test sleeps. A test waits for the event that it needs.
func Sleeps(t *Tree) []Violation {
	return t.testsUse("a test sleeps: wait for the event itself", func(f *File, pkg, name string) bool {
		return pkg == "time" && name == "Sleep" && sleepsAllowed[f.Path] == ""
	})
}

// Seeds checks that property tests run through package property, which fixes their seed.
func Seeds(t *Tree) []Violation {
	return t.testsUse("a property test has a random seed: use package property", func(f *File, pkg, name string) bool {
		return pkg == "pgregory.net/rapid" && (name == "Check" || name == "MakeCheck") &&
			f.Dir != "internal/test/property"
	})
}

// testsUse reports each reference in test code to an imported name for which forbidden returns
// true.
func (t *Tree) testsUse(message string, forbidden func(f *File, pkg, name string) bool) []Violation {
	var out []Violation
	for _, f := range t.Files {
		if !f.Test && layerOf(f.Dir) != tests {
			continue
		}
		names := packageNames(f)
		ast.Inspect(f.AST, func(n ast.Node) bool {
			if sel, ok := n.(*ast.SelectorExpr); ok {
				if pkg, name := qualifiedName(names, sel); forbidden(f, pkg, name) {
					out = append(out, t.at(n, "%s", message))
				}
			}
			return true
		})
	}
	return out
}

// packageNames maps the names of imported packages, as the file uses them, to their import paths.
func packageNames(f *File) map[string]string {
	names := make(map[string]string)
	for _, s := range f.AST.Imports {
		p, err := strconv.Unquote(s.Path.Value)
		if err != nil {
			continue
		}
		name := p[strings.LastIndexByte(p, '/')+1:]
		if s.Name != nil {
			name = s.Name.Name
		}
		names[name] = p
	}
	return names
}

// qualifiedName returns the import path and the name in an expression such as time.Now. The path is
// empty if the expression does not start with a package name.
func qualifiedName(names map[string]string, sel *ast.SelectorExpr) (pkg, name string) {
	if x, ok := sel.X.(*ast.Ident); ok {
		return names[x.Name], sel.Sel.Name
	}
	return "", ""
}

// funcName returns the name of a function, or of a method in the form "(*T).M". It returns "" for
// other declarations.
func funcName(decl ast.Decl) string {
	fn, ok := decl.(*ast.FuncDecl)
	if !ok {
		return ""
	}
	if fn.Recv == nil || len(fn.Recv.List) == 0 {
		return fn.Name.Name
	}
	switch recv := fn.Recv.List[0].Type.(type) {
	case *ast.StarExpr:
		return "(*" + typeName(recv.X) + ")." + fn.Name.Name
	default:
		return typeName(recv) + "." + fn.Name.Name
	}
}

func typeName(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.IndexExpr:
		return typeName(e.X)
	case *ast.IndexListExpr:
		return typeName(e.X)
	case *ast.StarExpr:
		return typeName(e.X)
	}
	return ""
}
