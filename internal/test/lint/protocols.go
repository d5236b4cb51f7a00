package lint

import "go/ast"

// protocolAware lists the packages that may refer to a specific replication protocol: those that
// write, read or validate range records, and those that expose the protocol to users. All other
// packages must treat Raft ranges and chains alike.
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

// Protocols checks that only the packages in protocolAware depend on which replication protocol a
// range uses, and that only internal/server/node imports the implementations of the protocols.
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
					"%s imports a protocol implementation: use package replication instead", f.Dir))
			}
		}
		if protocolAware[f.Dir] {
			continue
		}
		ast.Inspect(f.AST, func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok && (s.Sel.Name == "ProtocolRaft" || s.Sel.Name == "ProtocolChain") {
				out = append(out, t.at(n, "%s refers to %s, but must be independent of the protocol",
					f.Dir, s.Sel.Name))
			}
			return true
		})
	}
	return out
}
