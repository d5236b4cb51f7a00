package config

import (
	"cmp"
	"flag"
	"slices"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/cluster/placement"
	"github.com/almanacdb/almanac/internal/route/upgrade"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/lint"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the tables of docs/reference/configuration.md")

func TestConfigurationDoc(t *testing.T) {
	tables := map[string]string{"Node settings": nodeSettings(), "Cluster settings": clusterSettings(t)}
	if err := lint.SyncTables("../../../docs/reference/configuration.md", tables, *rewrite); err != nil {
		t.Errorf("%v; run\ngo test ./internal/server/config -run TestConfigurationDoc -rewrite", err)
	}
}

func nodeSettings() string {
	table := "| flag | default | meaning |\n|---|---|---|\n"
	flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
	Flags(flags)
	flags.VisitAll(func(f *pflag.Flag) {
		value := "`" + f.DefValue + "`"
		if f.DefValue == "" || f.DefValue == "[]" {
			value = "–"
		}
		table += lint.Row("--"+f.Name, value, f.Usage)
	})
	return table
}

func clusterSettings(t *testing.T) string {
	flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
	Flags(flags)
	downAfter, err := time.ParseDuration(flags.Lookup("down-after").DefValue)
	if err != nil {
		t.Fatal(err)
	}
	defaults := placement.DefaultSettings(downAfter, catalogue.DefaultSplitBytes)
	table := "| name | default | meaning |\n|---|---|---|\n"
	settings := append(defaults.List(defaults), upgrade.DefaultDelay())
	slices.SortFunc(settings, func(a, b allocator.Setting) int { return cmp.Compare(a.Name, b.Name) })
	for _, s := range settings {
		table += lint.Row("`"+s.Name+"`", "`"+s.Default+"`", s.Meaning)
	}
	return table
}
