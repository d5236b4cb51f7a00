package cli

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/server/config"
)

// KeyspaceVar adds the flag that chooses a keyspace for reading and writing keys.
func KeyspaceVar(flags *pflag.FlagSet, name *string) {
	flags.StringVar(name, "keyspace", config.Getenv("ALMANAC_KEYSPACE"),
		"keyspace of the keys; empty means default (env ALMANAC_KEYSPACE)")
}

// PlacementFlags adds the flags that say where replicas and leaders are.
func PlacementFlags(flags *pflag.FlagSet, in, leaders *string) {
	flags.StringVar(in, "in", "",
		"keep all replicas on nodes with this locality label, such as region=eu; empty means anywhere")
	flags.StringVar(leaders, "leaders-in", "", "prefer leaders on nodes with this locality label; empty means anywhere")
}

// Given returns the value of a flag, or nil if the user did not give the flag.
func Given[T any](cmd *cobra.Command, flag string, value *T) *T {
	if cmd.Flags().Changed(flag) {
		return value
	}
	return nil
}
