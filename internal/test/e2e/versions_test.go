//go:build e2e

package e2e

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/compat"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// first is the commit of the first release. Its nodes can't be in one cluster with later ones.
const first = "2a9c0dc"

// TestCompatibilityWithEarlierReleases runs the current binary together with those of earlier
// releases. An incompatible combination must fail immediately with an explanation.
func TestCompatibilityWithEarlierReleases(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	tier.NeedProcesses(t)
	last, first := proctest.BuildRelease(t, release), proctest.BuildRelease(t, first)

	// Commands of one version at nodes of the other one answer as both did together, apart from the
	// breaks that the changelog names.
	t.Run("commands", func(t *testing.T) {
		before, err := compat.Read("../compat/testdata/commands.txt")
		if err != nil {
			t.Fatal(err)
		}
		named, err := compat.ReadNamedBreaks("../../../CHANGELOG.md")
		if err != nil {
			t.Fatal(err)
		}
		for _, pair := range []struct{ name, commands, nodes string }{{"new", binary, last}, {"old", last, binary}} {
			answers, err := compat.RunSession(poll.Context(t, time.Minute), compat.Binary(pair.commands),
				compat.Binary(pair.nodes), t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			for _, missing := range answers.Missing(named.Unbroken(before, answers)) {
				if !strings.HasPrefix(missing, "almanac") { // as the list of commands does
					t.Errorf("with %s commands: %s", pair.name, missing)
				}
			}
		}
	})

	// Nodes of the first release don't tell the time that writes need. The client does not wait for
	// it.
	t.Run("writes", func(t *testing.T) {
		c := layOut(t, 1)
		runs(c.Nodes[0], first)
		if err := c.StartAll(); err != nil {
			t.Fatal(err)
		}
		c.AwaitListening(c.Nodes...)
		if a := c.cli("kv", "put", "k", "v"); a.code != 1 ||
			a.took > 10*time.Second || !strings.Contains(a.err, "upgrade them first") {
			t.Errorf("%+v", a)
		}
	})

	// An older node gets no place in the cluster, and does not start on the data of a newer one.
	for name, program := range map[string]string{"last": last, "first": first} {
		t.Run("nodes of the "+name+" release", func(t *testing.T) {
			c := start(t, 1)
			older, err := c.Add()
			if err != nil {
				t.Fatal(err)
			}
			runs(older, program)
			c.Restart(older)
			c.says(older, "the cluster uses feature level")
			if nodes, err := c.Client.Cluster.Nodes(poll.Context(t, 10*time.Second)); err != nil || len(nodes) != 1 {
				t.Errorf("the cluster has the nodes %v, %v", nodes, err)
			}
			c.Terminate(c.Nodes[0])
			runs(c.Nodes[0], program)
			c.Restart(c.Nodes[0])
			c.says(c.Nodes[0], "remedy: ")
			poll.Until(t, 10*time.Second, "the node to end", func(context.Context) string {
				if c.Nodes[0].Running() {
					return "it runs"
				}
				return ""
			})
			if c.Nodes[0].ExitError() == nil {
				t.Error("the node ended as if all were well")
			}
		})
	}
}

// runs has a node run another program from its next start on.
func runs(n *localcluster.Node, program string) {
	command := n.Command
	n.Command = func() (string, []string) {
		_, args := command()
		return program, args
	}
}

// says waits until a node's log has a text.
func (c *cluster) says(n *localcluster.Node, text string) {
	c.t.Helper()
	poll.Until(c.t, 10*time.Second, "node "+strconv.Itoa(n.Index)+" to say "+text, func(context.Context) string {
		if log := n.LogTail(4000); !strings.Contains(log, text) {
			return "its log ends with: " + log
		}
		return ""
	})
}
