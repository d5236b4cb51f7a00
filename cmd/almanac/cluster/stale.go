package cluster

import (
	"errors"

	"github.com/almanacdb/almanac/client"
)

// showCurrentOrStale calls show to print the current nodes or ranges. If that fails for lack of a
// quorum, it calls show again to print the last known ones. The command still fails for the
// original reason, so that a script never mistakes stale output for current output.
func showCurrentOrStale(c *client.Client, show func(from *client.Cluster, stale bool) error) error {
	err := show(c.Cluster, false)
	var e *client.Error
	if !errors.As(err, &e) || !lacksQuorum(e) || show(c.Cluster.LastKnown(), true) != nil {
		return err
	}
	stale := *e
	stale.Message = "the output is the last known state and may be stale: " + e.Error()
	stale.Remedy = "restart the nodes that `almanac cluster nodes` does not show as alive; if they are permanently " +
		"lost, see `almanac backup salvage --help`"
	return &stale
}

// lacksQuorum reports whether a node responded that it cannot read the catalogue. Only a node
// supplies a specific remedy. If no node has responded, a second request would double the wait.
func lacksQuorum(e *client.Error) bool {
	return (e.Reason == client.ReasonDeadline || e.Reason == client.ReasonUnavailable) &&
		e.Remedy != "" && e.Remedy != client.RemedyUnreachable
}
