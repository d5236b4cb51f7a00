package outbox

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
)

// A row can reach Almanac long after its call, or a second time after a restore. Its origin makes
// the effect independent of that: a job gets its idempotency keys from the row's UUID, and a signal
// counts from the time of its call.

const (
	// seedLevel is the feature level from which every node derives idempotency keys from a seed.
	// Below it, a job's keys could depend on the node that its worker asks.
	seedLevel = 7
	// signalTimeLevel is the feature level from which a signal can have a time.
	signalTimeLevel = 8
)

// addOrigins gives the rows as much of their origin as the cluster supports.
func (r *Relay) addOrigins(ctx context.Context, rows []*row) error {
	level, err := r.featureLevel(ctx)
	if err != nil {
		return err
	}
	for _, row := range rows {
		if level >= seedLevel && row.needsSeed() {
			row.seed = row.rowID
		}
		if level >= signalTimeLevel {
			row.signalTime = row.calledAt
		}
	}
	return nil
}

// featureLevel asks the cluster until it has every feature that the relay uses, because an upgrade
// can be finalized at any time.
func (r *Relay) featureLevel(ctx context.Context) (uint32, error) {
	if level := r.level.Load(); level >= signalTimeLevel {
		return level, nil
	}
	// A node waits for the requested level, so asking for a higher one would delay every batch.
	response, err := almanacv1.NewClusterClient(r.client.Conn()).Level(ctx, &almanacv1.LevelRequest{AtLeast: 1})
	if status.Code(err) == codes.Unimplemented { // Releases up to level 4 lack the call.
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("cannot read the cluster's feature level: %w", err)
	}
	r.level.Store(response.Level)
	return response.Level, nil
}

// needsSeed reports whether a row publishes an event without a seed. A workflow's step adds its
// own, which also holds when that step is repeated.
func (r *row) needsSeed() bool {
	publishes := r.operation == opPublish || r.operation == opReplace
	isSeed := func(h client.Header) bool { return h.Name == history.HeaderSeed }
	return publishes && !slices.ContainsFunc(r.event.Headers, isSeed)
}

func (r *row) seededEvent() client.NewEvent {
	e := r.event
	if r.seed != "" {
		e.Headers = append(slices.Clip(e.Headers), client.Header{Name: history.HeaderSeed, Value: []byte(r.seed)})
	}
	return e
}
