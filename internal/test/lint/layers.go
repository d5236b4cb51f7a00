package lint

import (
	"path"
	"slices"
	"strings"
)

// The floors, in the order of ARCHITECTURE.md's table. Each has a folder, and a package may import
// the folders above its own in that table, and packages beside it that beside lists.
const (
	core = iota
	statemachine
	disk
	network
	cluster
	route
	gateway
	server
	harness
	cmd
	public // api and client see nothing of the rest
	tests  // only tests import these
	noLayer
)

var folders = [...]string{
	core:         "internal/core",
	statemachine: "internal/statemachine",
	disk:         "internal/disk",
	network:      "internal/network",
	cluster:      "internal/cluster",
	route:        "internal/route",
	gateway:      "internal/gateway",
	server:       "internal/server",
	harness:      "internal/harness",
	cmd:          "cmd",
}

// siblingImports lists, for each package, the packages in the same folder that it may import.
var siblingImports = map[string][]string{
	"core/fault":   {"base"},
	"core/keys":    {"base"},
	"core/observe": {"base"},
	"core/codec":   {"base", "fault"},

	"statemachine/raft":      {"replication", "entrycache"},
	"statemachine/chain":     {"replication"},
	"statemachine/mvcc":      {"storage"},
	"statemachine/timeline":  {"storage"},
	"statemachine/command":   {"storage", "mvcc", "timeline", "twophase"},
	"statemachine/twophase":  {"storage", "mvcc", "timeline"},
	"statemachine/allocator": {"catalogue", "replication"},
	"statemachine/catalogue": {"timeline", "rbac"},

	"disk/journal":    {"engine"},
	"disk/logstore":   {"engine"},
	"disk/statestore": {"engine"},
	"disk/datadir":    {"engine"},
	"disk/certs":      {"datadir"},
	"disk/archive":    {"datadir"},

	"network/transport": {"wire"},
	"network/tlsconn":   {"transport"},
	"network/ports":     {"transport", "tlsconn"},

	"cluster/replica":      {"scheduler", "dispatch", "reservation", "oracle"},
	"cluster/oracleclient": {"rpc", "oracle"},
	"cluster/snapshots":    {"rpc", "scheduler", "replica"},
	"cluster/backups":      {"rpc", "replica"},
	"cluster/sessions":     {"rpc", "dispatch", "replica"},
	"cluster/store": {"rpc", "sessions", "oracleclient", "snapshots", "backups", "scheduler", "replica",
		"dispatch", "oracle"},
	"cluster/placement": {"rpc", "store"},
	"cluster/liveness":  {"store"},

	"route/events":  {"router"},
	"route/txn":     {"router"},
	"route/backups": {"router", "events"},

	"gateway/diagnosis":  {"apimsg"},
	"gateway/subscriber": {"apimsg"},
	"gateway/grpcapi":    {"apimsg", "diagnosis", "subscriber"},

	"server/format1": {"bootstrap"},
	"server/node":    {"bootstrap", "format1", "logging"},
	"server/config":  {"node"},
}

// layerOf returns a package's floor; dir is from the module's root.
func layerOf(dir string) int {
	switch {
	case isUnder(dir, "api") || isUnder(dir, "client"):
		return public
	case isUnder(dir, "internal/test") || isUnder(dir, "specs") || isUnder(dir, "internal") && strings.HasSuffix(dir, "test"):
		return tests
	}
	for layer, folder := range folders {
		if isUnder(dir, folder) {
			return layer
		}
	}
	return noLayer
}

// Layers checks every import of the module's own packages. Tests may import any package. Only
// tests may import packages that exist for tests.
func Layers(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.Files {
		from := layerOf(f.Dir)
		if from == noLayer {
			out = append(out, t.at(f.AST, "package %s stands in no folder of ARCHITECTURE.md's table", f.Dir))
		}
		if f.Test || from == tests || from == noLayer {
			continue
		}
		for i, p := range f.Imports() {
			if p == "testing" || strings.HasPrefix(p, "testing/") {
				out = append(out, t.at(f.AST.Imports[i], "product code imports %q", p))
			}
			if dir, own := strings.CutPrefix(p, Module+"/"); own && !mayImport(f.Dir, dir) {
				out = append(out, t.at(f.AST.Imports[i], "%s may not import %s", f.Dir, dir))
			}
		}
	}
	return out
}

// mayImport says whether product code in package from may import package to of this module.
func mayImport(from, to string) bool {
	a, b := layerOf(from), layerOf(to)
	switch {
	case b == tests || b == noLayer:
		return false
	case a == public:
		return isUnder(to, "api") || isUnder(from, "client") && isUnder(to, "client")
	case isUnder(to, "api"):
		return a >= network
	case isUnder(to, "client"):
		return a >= harness
	case a == b && a != cmd:
		return slices.Contains(siblingImports[strings.TrimPrefix(from, "internal/")], path.Base(to))
	}
	return b <= a
}

func isUnder(dir, root string) bool { return dir == root || strings.HasPrefix(dir, root+"/") }

// libraryImporters lists the packages that may import a library. The rest of the product uses it only
// through them.
var libraryImporters = map[string][]string{
	"go.etcd.io/raft/v3":                {"internal/statemachine/raft"},
	"github.com/cockroachdb/pebble":     {"internal/disk/engine", "internal/disk/journal"},
	"go.etcd.io/etcd":                   {"internal/gateway/etcd", "internal/harness/workload"},
	"github.com/spf13/cobra":            {"cmd/almanac", "internal/server/config"},
	"github.com/knadh/koanf":            {"internal/server/config"},
	"charm.land/lipgloss":               {"cmd/almanac"},
	"github.com/anishathalye":           {"internal/test/lincheck"},
	"pgregory.net/rapid":                {},
	"github.com/cockroachdb/datadriven": {},
}

// Libraries checks that words import only the standard library, and that only its homes
// import a library.
func Libraries(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.product() {
		if layerOf(f.Dir) == tests {
			continue
		}
		for i, p := range f.Imports() {
			if layerOf(f.Dir) == core && strings.Contains(strings.Split(p, "/")[0], ".") &&
				!strings.HasPrefix(p, Module+"/") {
				out = append(out, t.at(f.AST.Imports[i], "words import %q, which is not of the standard library", p))
			}
			for lib, allowed := range libraryImporters {
				if isUnder(p, lib) && !slices.ContainsFunc(allowed, func(importer string) bool {
					return isUnder(f.Dir, importer)
				}) {
					out = append(out, t.at(f.AST.Imports[i], "%s imports %q, whose home is %s",
						f.Dir, path.Clean(p), strings.Join(allowed, ", ")))
				}
			}
		}
	}
	return out
}
