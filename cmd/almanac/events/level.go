package events

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

const (
	// recordsLevel is the feature level from which jobs have records.
	recordsLevel = 6
	// waitingLevel is the feature level from which a cluster can count and keep waiting jobs.
	waitingLevel = 6
)

// belowLevel reports whether the cluster is known to lack a feature level. A request that needs the
// level would tell that too, but only after waiting two seconds for the level to rise.
func belowLevel(ctx context.Context, c *client.Client, level uint32) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	cluster, err := almanacv1.NewClusterClient(c.Conn()).Level(ctx, &almanacv1.LevelRequest{})
	return err == nil && cluster.Level > 0 && cluster.Level < level
}
