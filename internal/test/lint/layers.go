package lint

import (
	"path"
	"slices"
	"strings"
)

// These are the layers, in the order of the table in ARCHITECTURE.md. Each layer is a folder. A
// package may import the layers listed before its own, and the packages of its own layer that
// siblingImports allows.
const (
	core = iota
	statemachine
	disk
	network
	cluster
	route
	gateway
	server
	connector
	harness
	cmd
	public // api and client, which must not import any other layer
	tests  // packages that only tests may import
	// noLayer is the layer of a package outside all known folders.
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
	connector:    "internal/connector",
	harness:      "internal/harness",
	cmd:          "cmd",
}

// siblingImports lists, for each package, the packages of the same layer that it may import.
var siblingImports = map[string][]string{
	"core/fault":       {"base"},
	"core/keys":        {"base"},
	"core/observe":     {"base"},
	"core/tokenbucket": {"clock"},
	"core/timetext":    {"fault"},
	"core/codec":       {"base", "fault"},

	"statemachine/raft":      {"replication", "entrycache"},
	"statemachine/chain":     {"replication"},
	"statemachine/mvcc":      {"storage"},
	"statemachine/feed":      {"storage", "mvcc"},
	"statemachine/lease":     {"storage", "mvcc"},
	"statemachine/timeline":  {"storage", "recur"},
	"statemachine/command":   {"storage", "mvcc", "timeline", "twophase", "recur", "lease"},
	"statemachine/twophase":  {"storage", "mvcc", "timeline"},
	"statemachine/allocator": {"catalogue", "replication"},
	"statemachine/catalogue": {"timeline", "rbac"},

	"disk/pebbleengine": {"engine"},
	"disk/journal":      {"engine", "pebbleengine"},
	"disk/logstore":     {"engine"},
	"disk/statestore":   {"engine"},
	"disk/datadir":      {"engine"},
	"disk/certs":        {"datadir", "textfile"},
	"disk/archive":      {"datadir", "textfile"},

	"network/admission": {"protodecode"},
	"network/auth":      {"admission"},
	"network/transport": {"wire", "socket"},
	"network/relay":     {"transport", "wire"},
	"network/tlsconn":   {"transport"},
	"network/ports":     {"transport", "tlsconn", "socket"},

	"cluster/replica":      {"scheduler", "dispatch", "reservation", "oracle", "load"},
	"cluster/oracleclient": {"rpc", "oracle"},
	"cluster/snapshots":    {"rpc", "scheduler", "replica"},
	"cluster/backups":      {"rpc", "replica"},
	"cluster/sessions":     {"rpc", "dispatch", "replica"},
	"cluster/store": {"rpc", "sessions", "oracleclient", "snapshots", "backups", "scheduler", "replica",
		"dispatch", "oracle", "load"},
	"cluster/placement": {"rpc", "store", "load"},
	"cluster/liveness":  {"store", "load"},

	"route/events":       {"router", "subscription"},
	"route/subscription": {"router", "session"},
	"route/txn":          {"router"},
	"route/watch":        {"router"},
	"route/upgrade":      {"router"},
	"route/leases":       {"router"},
	"route/backups":      {"router", "events"},

	"gateway/diagnosis":  {"apimsg"},
	"gateway/subscriber": {"apimsg"},
	"gateway/grpcapi":    {"apimsg", "diagnosis", "subscriber", "push"},
	"gateway/cronos":     {"apimsg"},
	"gateway/httpapi":    {"apimsg"},
	"gateway/push":       {"apimsg"},

	"server/format1": {"bootstrap"},
	"server/node":    {"bootstrap", "format1", "logging", "scrub", "tracing"},
	"server/config":  {"node", "userinput"},
	"server/salvage": {"node"},
	"server/dev":     {"node"},

	"harness/localpostgres": {"localcluster"},
}

// layerOf returns the layer of a package. dir is relative to the module's root.
func layerOf(dir string) int {
	switch {
	case isUnder(dir, "api") || isUnder(dir, "client") || isUnder(dir, "examples"):
		return public
	case isUnder(dir, "internal/test") || isUnder(dir, "specs") || isUnder(dir, "almanactest") ||
		isUnder(dir, "internal") && strings.HasSuffix(dir, "test"):
		return tests
	}
	for layer, folder := range folders {
		if isUnder(dir, folder) {
			return layer
		}
	}
	return noLayer
}

// Layers checks that imports within the module follow the order of the layers. Tests may import any
// package, and only tests may import the test support packages.
func Layers(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.Files {
		from := layerOf(f.Dir)
		if from == noLayer {
			out = append(out, t.at(f.AST, "package %s belongs to no layer of ARCHITECTURE.md", f.Dir))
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

// mayImport reports whether product code in the directory from may import the package in the
// directory to.
func mayImport(from, to string) bool {
	a, b := layerOf(from), layerOf(to)
	switch {
	case b == tests || b == noLayer:
		return false
	case isUnder(from, "client") && to == "internal/core/membertime": // both sides of a stream need its constants
		return true
	case isUnder(from, "client") && to == "internal/core/history": // the dashboard decodes what workers write
		return true
	case isUnder(from, "client") && to == "internal/disk/textfile": // clients and nodes read the same certificates
		return true
	case a == public:
		return isUnder(to, "api") || !isUnder(from, "api") && isUnder(to, "client")
	case isUnder(to, "api"):
		return a >= network
	case isUnder(to, "client"):
		return a >= connector
	case a == b && a != cmd:
		return slices.Contains(siblingImports[strings.TrimPrefix(from, "internal/")], path.Base(to))
	}
	return b <= a
}

func isUnder(dir, root string) bool { return dir == root || strings.HasPrefix(dir, root+"/") }

// libraryImporters lists the packages that may import each third-party library. The rest of the
// product uses the library only through those packages. An empty list restricts it to tests.
var libraryImporters = map[string][]string{
	"go.etcd.io/raft/v3":            {"internal/statemachine/raft"},
	"github.com/cockroachdb/pebble": {"internal/disk/pebbleengine", "internal/disk/journal"},
	"go.etcd.io/etcd": {
		"internal/gateway/etcd", "internal/harness/workload", "cmd/almanac/etcdimport",
	},
	"github.com/spf13/cobra":            {"cmd/almanac", "internal/server/config"},
	"github.com/knadh/koanf":            {"internal/server/config"},
	"charm.land/lipgloss":               {"cmd/almanac"},
	"github.com/hashicorp/cronexpr":     {"internal/statemachine/recur"},
	"github.com/jackc/pgx":              {"internal/connector/outbox", "internal/harness/localpostgres"},
	"github.com/aws":                    {"internal/disk/archive"},
	"filippo.io/age":                    {"internal/disk/archive"},
	"code.dny.dev/ssrf":                 {"internal/gateway/push"},
	"github.com/standard-webhooks":      {"internal/gateway/push"},
	"go.opentelemetry.io/otel/sdk":      {"internal/server/tracing"},
	"github.com/anishathalye":           {"internal/test/lincheck"},
	"pgregory.net/rapid":                {},
	"github.com/cockroachdb/datadriven": {},
}

// Libraries checks that the core layer imports no third-party library, and that the other layers
// follow libraryImporters.
func Libraries(t *Tree) []Violation {
	var out []Violation
	for _, f := range t.product() {
		if layerOf(f.Dir) == tests {
			continue
		}
		for i, p := range f.Imports() {
			if layerOf(f.Dir) == core && strings.Contains(strings.Split(p, "/")[0], ".") &&
				!strings.HasPrefix(p, Module+"/") {
				out = append(out, t.at(f.AST.Imports[i],
					"the core layer imports %q, which is not in the standard library", p))
			}
			for lib, allowed := range libraryImporters {
				if isUnder(p, lib) && !slices.ContainsFunc(allowed, func(importer string) bool {
					return isUnder(f.Dir, importer)
				}) {
					out = append(out, t.at(f.AST.Imports[i],
						"%s imports %q, which only tests and these packages may import: %s",
						f.Dir, path.Clean(p), strings.Join(allowed, ", ")))
				}
			}
		}
	}
	return out
}
