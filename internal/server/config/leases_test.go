package config

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/server/node"
)

func TestLeasesTakeChainsOrABoolean(t *testing.T) {
	for name, x := range map[string]struct {
		file, env string
		args      []string
		want      node.Leases
	}{
		"default":          {want: node.LeasesForChains},
		"bare flag":        {args: []string{"--leases"}, want: node.LeasesForAll},
		"flag":             {args: []string{"--leases=false"}, want: node.LeasesForNone},
		"flag over file":   {file: "leases: true", args: []string{"--leases=chains"}, want: node.LeasesForChains},
		"true in a file":   {file: "leases: true", want: node.LeasesForAll},
		"false in a file":  {file: "leases: false", want: node.LeasesForNone},
		"environment":      {env: "0", want: node.LeasesForNone},
		"environment wins": {file: "leases: false", env: "chains", want: node.LeasesForChains},
	} {
		t.Run(name, func(t *testing.T) {
			c, err := load(t, x.file, map[string]string{"ALMANAC_LEASES": x.env}, x.args...)
			if err != nil {
				t.Fatal(err)
			}
			if c.Node.Leases != x.want {
				t.Errorf("got %d, want %d", c.Node.Leases, x.want)
			}
		})
	}
	if _, err := load(t, "", nil, "--leases=raft"); err == nil || fault.As(err).Remedy != "use chains, true or false" {
		t.Errorf("an unknown value gave %v", err)
	}
}
