package config

import (
	"flag"
	"os"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/cluster/placement"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/lint"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the tables of docs/reference/configuration.md")

func TestConfigurationDoc(t *testing.T) {
	const path = "../../../docs/reference/configuration.md"
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	want := string(page)
	tables := map[string]string{"Node settings": nodeSettings(), "Cluster settings": clusterSettings(t)}
	for heading, table := range tables {
		if want, err = lint.InsertTable(want, heading, table); err != nil {
			t.Fatal(err)
		}
	}
	if *rewrite {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if string(page) != want {
		t.Error("docs/reference/configuration.md does not match the code; run\n" +
			"go test ./internal/server/config -run TestConfigurationDoc -rewrite")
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
	for _, s := range defaults.List(defaults) {
		table += lint.Row("`"+s.Name+"`", "`"+s.Default+"`", s.Meaning)
	}
	return table
}
