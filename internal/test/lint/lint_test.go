package lint

import (
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// sourceFiles maps paths to source text. Its method load adds a package clause and a package
// comment to sources that have none.
type sourceFiles map[string]string

func (p sourceFiles) load(t *testing.T) *Tree {
	t.Helper()
	m := fstest.MapFS{}
	for path, src := range p {
		if !strings.Contains(src, "package ") && !strings.HasSuffix(path, ".mod") {
			name := path[:strings.LastIndexByte(path, '/')]
			name = name[strings.LastIndexByte(name, '/')+1:]
			src = fmt.Sprintf("// Package %s is planted.\npackage %s\n%s\n", name, name, src)
		}
		m[path] = &fstest.MapFile{Data: []byte(src)}
	}
	tree, err := Load(m)
	if err != nil {
		t.Fatal(err)
	}
	return tree
}

func imports(dirs ...string) string {
	var b strings.Builder
	for _, d := range dirs {
		fmt.Fprintf(&b, "import _ %q\n", Module+"/"+d)
	}
	return b.String()
}

// TestPlanted runs each rule on code with a violation that it must report, and on similar code that
// it must accept.
func TestPlanted(t *testing.T) {
	for _, tc := range []struct {
		name  string
		rule  func(*Tree) []Violation
		files sourceFiles
		want  string // a substring of the only violation; empty if none is expected
	}{
		{"down", Layers, sourceFiles{
			"internal/route/router/a.go": imports("internal/cluster/replica", "internal/core/base"),
		},
			""},
		{"up", Layers, sourceFiles{"internal/cluster/replica/a.go": imports("internal/route/router")},
			"may not import internal/route/router"},
		{"from core up", Layers, sourceFiles{"internal/core/base/a.go": imports("internal/statemachine/mvcc")},
			"may not import internal/statemachine/mvcc"},
		{"sibling", Layers, sourceFiles{"internal/cluster/scheduler/a.go": imports("internal/cluster/oracle")},
			"internal/cluster/scheduler may not import internal/cluster/oracle"},
		{"allowed sibling", Layers,
			sourceFiles{"internal/cluster/replica/a.go": imports("internal/cluster/scheduler")}, ""},
		{"core among themselves", Layers, sourceFiles{"internal/core/clock/a.go": imports("internal/core/base")},
			"may not import internal/core/base"},
		{"no layer", Layers, sourceFiles{"internal/stuff/a.go": "var x int"}, "belongs to no layer"},
		{"import of no layer", Layers, sourceFiles{"internal/server/node/a.go": imports("internal/stuff")},
			"may not import internal/stuff"},
		{"test package", Layers, sourceFiles{"internal/server/node/a.go": imports("internal/test/simtest")},
			"may not import internal/test/simtest"},
		{"test package in a test", Layers,
			sourceFiles{"internal/server/node/a_test.go": imports("internal/test/simtest")}, ""},
		{"tests among themselves", Layers,
			sourceFiles{"internal/test/simtest/a.go": imports("internal/test/lincheck", "internal/server/node")}, ""},
		{"package testing", Layers, sourceFiles{"internal/server/node/a.go": `import _ "testing"`},
			`imports "testing"`},
		{"package testing in a test", Layers, sourceFiles{"internal/server/node/a_test.go": `import _ "testing"`}, ""},
		{"gateway", Layers, sourceFiles{"internal/gateway/etcd/a.go": imports("internal/route/router")}, ""},
		{"gateways apart", Layers, sourceFiles{"internal/gateway/etcd/a.go": imports("internal/gateway/grpc")},
			"may not import internal/gateway/grpc"},
		{"api from below", Layers, sourceFiles{"internal/statemachine/mvcc/a.go": imports("api/almanac/v1")},
			"may not import api/almanac/v1"},
		{"api from a gateway", Layers, sourceFiles{"internal/gateway/events/a.go": imports("api/almanac/v1")}, ""},
		{"api looks inside", Layers, sourceFiles{"api/almanac/v1/a.go": imports("internal/core/base")},
			"may not import internal/core/base"},
		{"client looks inside", Layers, sourceFiles{"client/a.go": imports("internal/core/fault")},
			"may not import internal/core/fault"},
		{"client", Layers, sourceFiles{"client/a.go": imports("api/almanac/v1")}, ""},
		{"client from a gateway", Layers, sourceFiles{"internal/gateway/admin/a.go": imports("client")},
			"may not import client"},
		{"client from the command", Layers, sourceFiles{"cmd/almanac/a.go": imports("client")}, ""},

		{"core and a library", Libraries, sourceFiles{"internal/core/base/a.go": `import _ "github.com/google/btree"`},
			"not in the standard library"},
		{"core and the standard library", Libraries,
			sourceFiles{"internal/core/base/a.go": `import _ "encoding/hex"`}, ""},
		{"library in another package", Libraries, sourceFiles{
			"internal/cluster/replica/a.go": `import _ "go.etcd.io/raft/v3/raftpb"`,
		},
			"may import: internal/statemachine/raft"},
		{"library in an allowed package", Libraries,
			sourceFiles{"internal/statemachine/raft/a.go": `import _ "go.etcd.io/raft/v3/raftpb"`}, ""},
		{"library in a test", Libraries,
			sourceFiles{"internal/cluster/replica/a_test.go": `import _ "pgregory.net/rapid"`}, ""},

		{"a protocol imported by node", Protocols,
			sourceFiles{"internal/server/node/a.go": imports("internal/statemachine/chain")}, ""},
		{"a protocol imported by replica", Protocols, sourceFiles{
			"internal/cluster/replica/a.go": imports("internal/statemachine/raft"),
		}, "internal/cluster/replica imports a protocol"},
		{"a protocol named by the router", Protocols, sourceFiles{
			"internal/route/router/a.go": "var x = base.ProtocolChain",
		}, "internal/route/router refers to ProtocolChain"},
		{"a protocol named by a gateway", Protocols,
			sourceFiles{"internal/gateway/grpcapi/a.go": "var x = base.ProtocolChain"}, ""},
		{"a protocol named by a test", Protocols,
			sourceFiles{"internal/route/router/a_test.go": "var x = base.ProtocolChain"}, ""},

		{"pure now", Purity, sourceFiles{"internal/statemachine/mvcc/a.go": "import \"time\"\nvar x = time.Now()"},
			"uses time.Now"},
		{"pure now renamed", Purity, sourceFiles{"internal/statemachine/mvcc/a.go": "import t \"time\"\nvar x = t.Now"},
			"uses time.Now"},
		{"pure duration", Purity, sourceFiles{
			"internal/statemachine/mvcc/a.go": "import \"time\"\nvar x = time.Second",
		}, ""},
		{"pure sleep", Purity, sourceFiles{"internal/core/base/a.go": "import \"time\"\nfunc f() { time.Sleep(1) }"},
			"uses time.Sleep"},
		{"pure go", Purity, sourceFiles{"internal/statemachine/raft/a.go": "func f() { go f() }"},
			"uses go statement"},
		{"pure select", Purity, sourceFiles{"internal/statemachine/raft/a.go": "func f() { select {} }"},
			"uses select"},
		{"pure channel", Purity, sourceFiles{"internal/statemachine/raft/a.go": "type c chan int"}, "uses channel"},
		{"pure lock", Purity, sourceFiles{"internal/statemachine/mvcc/a.go": `import _ "sync"`}, "uses sync"},
		{"pure atomic", Purity, sourceFiles{"internal/cluster/oracle/a.go": `import _ "sync/atomic"`},
			"uses sync/atomic"},
		{"clock's lock", Purity, sourceFiles{"internal/core/clock/a.go": `import _ "sync"`}, ""},
		{"pure random", Purity, sourceFiles{"internal/statemachine/raft/a.go": `import _ "math/rand/v2"`},
			"uses math/rand/v2"},
		{"pure file", Purity, sourceFiles{"internal/core/keys/a.go": `import _ "os"`}, "uses os"},
		{"pure socket", Purity, sourceFiles{"internal/core/keys/a.go": `import _ "net/http"`}, "uses net/http"},
		{"pure context", Purity, sourceFiles{"internal/statemachine/mvcc/a.go": `import _ "context"`},
			"uses context"},
		{"pure test", Purity, sourceFiles{"internal/statemachine/mvcc/a_test.go": `import _ "os"`}, ""},
		{"host", Purity, sourceFiles{"internal/cluster/scheduler/a.go": "import _ \"sync\"\nfunc f() { go f() }"}, ""},

		{"own clock", Injection, sourceFiles{"internal/cluster/scheduler/a.go": "import \"time\"\nvar x = time.Now()"},
			"uses time.Now directly"},
		{"own file", Injection, sourceFiles{"internal/cluster/store/a.go": `import _ "os"`}, "uses os directly"},
		{"own randomness", Injection, sourceFiles{"internal/cluster/scheduler/a.go": `import _ "math/rand/v2"`},
			"uses math/rand/v2 directly"},
		{"the disk layer", Injection, sourceFiles{"internal/disk/pebbleengine/a.go": `import _ "os"`}, ""},
		{"a gateway", Injection, sourceFiles{"internal/gateway/admin/a.go": `import _ "net"`}, ""},

		{"panic", Exits, sourceFiles{"internal/server/node/a.go": "func f() { panic(1) }"}, "panics"},
		{"panic in a method", Exits, sourceFiles{
			"internal/statemachine/raft/logger.go": "type logger struct{}\nfunc (l *logger) other() { panic(1) }",
		}, "panics"},
		{"panic by the list", Exits, sourceFiles{
			"internal/statemachine/raft/logger.go": "type logger struct{}\nfunc (l *logger) broken() { panic(1) }",
		}, ""},
		{"invariant", Exits, sourceFiles{"internal/core/invariant/a.go": "func f() { panic(1) }"}, ""},
		{"panic in a test", Exits, sourceFiles{"internal/server/node/a_test.go": "func f() { panic(1) }"}, ""},
		{"exit", Exits, sourceFiles{"internal/server/node/a.go": "import \"os\"\nfunc f() { os.Exit(1) }"}, "os.Exit"},
		{"exit in cmd", Exits, sourceFiles{"cmd/almanac/a.go": "import \"os\"\nfunc f() { os.Exit(1) }"}, ""},
		{"fatal", Exits, sourceFiles{"client/a.go": "import \"log\"\nfunc f() { log.Fatalf(\"\") }"}, "log.Fatalf"},

		{"sleeping test", Sleeps, sourceFiles{
			"internal/server/node/a_test.go": "import \"time\"\nfunc f() { time.Sleep(1) }",
		}, "sleeps"},
		{"sleeping test package", Sleeps,
			sourceFiles{"internal/test/simtest/a.go": "import \"time\"\nfunc f() { time.Sleep(1) }"}, "sleeps"},
		{"unseeded property", Seeds, sourceFiles{
			"internal/core/keys/a_test.go": "import \"pgregory.net/rapid\"\nvar f = rapid.Check",
		}, "random seed"},
		{"generator", Seeds, sourceFiles{
			"internal/core/keys/a_test.go": "import \"pgregory.net/rapid\"\nvar f = rapid.Int",
		},
			""},
		{"waiting test", Sleeps, sourceFiles{
			"internal/server/node/a_test.go": "import \"time\"\nfunc f() { <-time.After(1) }",
		}, ""},

		{"decoder", Fuzzed, sourceFiles{"internal/network/wire/a.go": "func decodeX(b []byte) {}"},
			"decodeX is a decoder, but has no fuzz target"},
		{"tested decoder", Fuzzed, sourceFiles{
			"internal/network/wire/a.go":      "func decodeX(b []byte) {}",
			"internal/network/wire/a_test.go": "func TestX() { decodeX(nil) }",
		}, "no fuzz target"},
		{"fuzzed decoder", Fuzzed, sourceFiles{
			"internal/network/wire/a.go":      "func decodeX(b []byte) {}",
			"internal/network/wire/a_test.go": "func FuzzX() { decodeX(nil) }",
		}, ""},
		{"fuzzed elsewhere", Fuzzed, sourceFiles{
			"internal/network/wire/a.go":   "func ParseX(s string) {}",
			"internal/core/keys/a_test.go": "func FuzzX() { ParseX(``) }",
		}, "no fuzz target"},
		{"decoding method", Fuzzed, sourceFiles{
			"internal/network/wire/a.go":      "type X int\nfunc (*X) Decode(b []byte) {}",
			"internal/network/wire/a_test.go": "func FuzzX() { x.Decode(nil) }",
		}, "(*X).Decode is a decoder"},
		{"fuzzed method", Fuzzed, sourceFiles{
			"internal/network/wire/a.go":      "type X int\nfunc (*X) Decode(b []byte) {}",
			"internal/network/wire/a_test.go": "func FuzzX() { x.Decode(nil) }",
			"internal/network/wire/b_test.go": "var x X",
		}, ""},
		{"decoder of a part", Fuzzed, sourceFiles{"internal/network/wire/a.go": "func decodePart(r *codec.Reader) {}"},
			""},
		{"stray parser", Fuzzed, sourceFiles{
			"internal/server/node/a.go": "import \"encoding/json\"\nfunc load(b []byte) { json.Unmarshal(b, nil) }",
		}, "load calls encoding/json.Unmarshal"},
		{"the reader's parser", Fuzzed, sourceFiles{
			"internal/core/codec/a.go": "import \"encoding/binary\"\nfunc (r *Reader) number() { binary.Uvarint(nil) }",
		}, ""},
		{"numbers of a test package", Fuzzed, sourceFiles{
			"internal/test/simtest/a.go": "import \"encoding/json\"\nfunc load(b []byte) { json.Unmarshal(b, nil) }",
		}, ""},

		{"leaky suite", Leaks, sourceFiles{"internal/cluster/store/a_test.go": "var x int"}, "leaked goroutines"},
		{"suite with a leak check", Leaks, sourceFiles{
			"internal/cluster/store/a_test.go": "var x int",
			"internal/cluster/store/b_test.go": `import _ "github.com/almanacdb/almanac/internal/test/leaktest"`,
		}, ""},
		{"pure suite", Leaks, sourceFiles{"internal/statemachine/mvcc/a_test.go": "var x int"}, ""},

		{"no package comment", PackageComments, sourceFiles{"internal/server/node/a.go": "package node"},
			"has no package comment"},
		{"two package comments", PackageComments, sourceFiles{
			"internal/server/node/a.go": "var x int", "internal/server/node/b.go": "var y int",
		}, "second package comment"},
		{"one package comment", PackageComments,
			sourceFiles{"internal/server/node/a.go": "var x int", "internal/server/node/b.go": "package node"}, ""},
		{"package comment without the name", PackageComments,
			sourceFiles{"internal/server/node/a.go": "// This is a node.\npackage node"}, "does not begin with"},
		{"command's comment", PackageComments,
			sourceFiles{"cmd/almanac/main.go": "// Command almanac runs a node.\npackage main"}, ""},

		{"util", PackageNames, sourceFiles{"internal/server/node/a.go": "// Package util is it.\npackage util"},
			"is too generic"},
		{"types", PackageNames, sourceFiles{"internal/server/node/types/a_test.go": "package types"}, "is too generic"},

		{"func", Documentation, sourceFiles{"internal/server/node/a.go": "func F() {}"}, "F has no doc comment"},
		{"type", Documentation, sourceFiles{"internal/server/node/a.go": "type T int"}, "T has no doc comment"},
		{"method", Documentation, sourceFiles{
			"internal/server/node/a.go": "// T is.\ntype T[X any] int\nfunc (t *T[X]) M() {}",
		}, "(*T).M has no doc comment"},
		{"method of an unexported type", Documentation,
			sourceFiles{"internal/server/node/a.go": "type t int\nfunc (t) M() {}"}, ""},
		{"string", Documentation, sourceFiles{
			"internal/server/node/a.go": "// T is.\ntype T int\nfunc (T) String() string { return \"\" }",
		}, ""},
		{"variable", Documentation, sourceFiles{"internal/server/node/a.go": "var V int"}, "V has no doc comment"},
		{"variable in a group", Documentation,
			sourceFiles{"internal/server/node/a.go": "var (\n\t// V is.\n\tV int\n\tW int\n)"}, "W has no doc comment"},
		{"commented group", Documentation,
			sourceFiles{"internal/server/node/a.go": "// These are.\nvar (\n\tV int\n\tW int\n)"}, ""},
		{"enumeration", Documentation,
			sourceFiles{"internal/server/node/a.go": "// T is.\ntype T int\nconst (\n\tA T = iota\n\tB\n)"}, ""},
		{"constant", Documentation, sourceFiles{"internal/server/node/a.go": "const A = 1"}, "A has no doc comment"},
		{"unexported", Documentation, sourceFiles{"internal/server/node/a.go": "func f() {}\ntype t int\nvar v int"},
			""},
	} {
		got := tc.rule(tc.files.load(t))
		switch {
		case tc.want == "" && len(got) != 0:
			t.Errorf("%s: found %v", tc.name, got)
		case tc.want != "" && (len(got) != 1 || !strings.Contains(got[0].What, tc.want)):
			t.Errorf("%s: found %v, want %q", tc.name, got, tc.want)
		}
	}
}

func TestLoadSkipsTestdataAndNestedModules(t *testing.T) {
	tree := sourceFiles{
		"internal/server/node/a.go":          "var x int",
		"internal/server/node/testdata/b.go": "this is no Go",
		"tools/go.mod":                       "module x",
		"tools/c.go":                         "this is no Go",
		".git/d.go":                          "this is no Go",
	}.load(t)
	if len(tree.Files) != 1 || tree.Files[0].Path != "internal/server/node/a.go" {
		t.Errorf("loaded %d files", len(tree.Files))
	}
}

func TestViolationIncludesPosition(t *testing.T) {
	got := Exits(sourceFiles{"internal/server/node/a.go": "\nfunc f() { panic(1) }"}.load(t))
	if len(got) != 1 || !strings.HasPrefix(got[0].String(), "internal/server/node/a.go:4: ") {
		t.Errorf("%v", got)
	}
}

// If a package, or a function that may panic, is removed or renamed, the tables must be updated
// too.
func TestTablesHaveNoStaleEntries(t *testing.T) {
	exists := make(map[string]bool)
	for _, f := range source(t).Files {
		exists[f.Dir] = true
		for _, d := range f.AST.Decls {
			exists[f.Path+" "+funcName(d)] = true
		}
	}
	var listed []string
	for name, others := range siblingImports {
		for _, other := range append(others, path.Base(name)) {
			listed = append(listed, "internal/"+path.Join(path.Dir(name), other))
		}
	}
	for _, dirs := range libraryImporters {
		listed = append(listed, dirs...)
	}
	listed = slices.AppendSeq(listed, maps.Keys(leaksAllowed))
	listed = slices.AppendSeq(listed, maps.Keys(panicsAllowed))
	for _, name := range listed {
		if !exists[name] {
			t.Errorf("the tables of internal/test/lint list %s, which does not exist", name)
		}
	}
}
