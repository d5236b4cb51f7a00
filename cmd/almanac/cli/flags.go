package cli

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/server/userinput"
)

// KeyspaceVar adds the flag that chooses a keyspace for reading and writing keys.
func KeyspaceVar(flags *pflag.FlagSet, name *string) {
	flags.StringVar(name, "keyspace", userinput.Getenv("ALMANAC_KEYSPACE"),
		"keyspace (namespace of keys) to use. If not set, the keyspace named \"default\" is used (env "+
			"ALMANAC_KEYSPACE)")
}

// PlacementFlags adds the flags for the placement constraint (`--in`) and the leader preference
// (`--leaders-in`).
func PlacementFlags(flags *pflag.FlagSet, in, leaders *string) {
	flags.StringVar(in, "in", "",
		"place replicas only on nodes that have this locality label, such as region=eu. An empty value allows any node")
	flags.StringVar(leaders, "leaders-in", "", "prefer to place leaders on nodes that have this locality label, such "+
		"as zone=a. An empty value means no preference")
}

// Given returns the pointer `value` if the user passed the named flag, and nil otherwise.
func Given[T any](cmd *cobra.Command, flag string, value *T) *T {
	if cmd.Flags().Changed(flag) {
		return value
	}
	return nil
}

// ProtectFlag adds the flag --protect. `kind` is "topic" or "keyspace".
func ProtectFlag(flags *pflag.FlagSet, protect *bool, kind string) {
	flags.BoolVar(protect, "protect", false, "make a deletion of the "+kind+" fail, until you pass --protect=false")
}
