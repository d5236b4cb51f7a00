package cluster

import (
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

func newSettingsCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "settings",
		Example: "almanac cluster settings",
		Short:   "List the cluster-wide settings, with their values and meanings",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				settings, err := c.Cluster.Settings(cmd.Context())
				if err != nil {
					return err
				}
				records := make([]*cli.Record, len(settings))
				for i, s := range settings {
					records[i] = settingRecord(s)
				}
				return a.List(records)
			})
		},
	}
}

func settingRecord(s *almanacv1.Setting) *cli.Record {
	return (&cli.Record{}).Str("name", s.GetName()).Str("value", s.GetValue()).Str("default", s.GetDefault()).
		Str("meaning", s.GetMeaning())
}

// sizeSettings are the settings whose values are sizes. Nodes expect these values in MiB.
var sizeSettings = []string{"snapshot-rate", "split-size"}

// settingText converts the value of a setting to the form that nodes accept:
//   - A size becomes a number of MiB, rounded up.
//   - A duration is written in Go's notation.
//   - A word becomes lowercase.
//
// The setting's name determines whether a value such as 10m is a size or a duration.
func settingText(name, value string) string {
	value = strings.TrimSpace(value)
	if _, err := strconv.ParseFloat(value, 64); err == nil {
		return value
	}
	size, err := userinput.ParseBytes(value)
	if err == nil && slices.Contains(sizeSettings, name) && (size == 0 || size >= 1<<20) {
		return strconv.FormatInt((size+1<<20-1)>>20, 10)
	}
	if span, err := timetext.ParseSpan(value); err == nil {
		return span.String()
	}
	return strings.ToLower(value)
}

func newSetCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "set NAME VALUE",
		Example: "almanac cluster set down-after 10m",
		Short:   "Change a cluster-wide setting",
		Long: `Change a cluster-wide setting. The change applies to all nodes. "almanac cluster settings" lists
the settings and their meanings.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				name := strings.TrimSpace(args[0])
				s, err := c.Cluster.Set(cmd.Context(), name, settingText(name, args[1]))
				if err != nil {
					return err
				}
				if s.GetName() == "cronos-partitions" {
					a.Note("restart all consumers that use CronosDB's API now; they list the partitions only once, " +
						"and would get only some of the events after their next reconnect")
				}
				return a.Details(settingRecord(s))
			})
		},
	}
}
