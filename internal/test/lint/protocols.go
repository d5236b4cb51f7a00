package lint

import "go/ast"

// protocolAware lists who may name a protocol: those that write records, those that read or check them,
// and the faces. All others treat ranges alike.
var protocolAware = map[string]bool{
	"internal/core/base":                true,
	"internal/core/codec":               true,
	"internal/statemachine/replication": true,
	"internal/statemachine/raft":        true,
	"internal/statemachine/chain":       true,
	"internal/statemachine/command":     true,
	"internal/statemachine/catalogue":   true,
	"internal/statemachine/allocator":   true,
	"internal/cluster/placement":        true,
	"internal/network/wire":             true,
	"internal/cluster/store":            true,
	"internal/server/node":              true,
	"internal/server/format1":           true,
	"internal/gateway/grpcapi":          true,
	"cmd/almanac/bench":                 true,
}

// Protocols finds code that knows by which protocol a range replicates, and need not. Only
// internal/server/node makes machines.
func Protocols(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.Files {
		if f.Test || f.Generated || layerOf(f.Dir) == tests {
			continue
		}
		for i, p := range f.Imports() {
			isProtocol := p == Module+"/internal/statemachine/raft" || p == Module+"/internal/statemachine/chain"
			if isProtocol && f.Dir != "internal/server/node" {
				out = append(out, t.at(f.AST.Imports[i],
					"%s imports a protocol; effect is the language of all machines", f.Dir))
			}
		}
		if protocolAware[f.Dir] {
			continue
		}
		ast.Inspect(f.AST, func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok && (s.Sel.Name == "ProtocolRaft" || s.Sel.Name == "ProtocolChain") {
				out = append(out, t.at(n, "%s names %s, and should treat all ranges alike", f.Dir, s.Sel.Name))
			}
			return true
		})
	}
	return out
}
