package timeline

import "github.com/almanacdb/almanac/internal/core/base"

// refuseUnlessPendingAt checks the condition of an exact cancel or move, and returns a zero result
// if it holds. Each change takes an event from its position, and no position is used twice, so the
// condition makes the command a compare-and-swap.
func refuseUnlessPendingAt(env Env, id base.PartitionID, pos base.Position) (Changed, error) {
	if pos.DueMS < 0 {
		return Changed{Result: ResultNotFound}, nil
	}
	_, exists, err := env.v.Get(newPartition(id).eventKey(pos))
	switch {
	case err != nil:
		return Changed{}, err
	case !exists:
		return Changed{Result: ResultNotFound}, nil
	case pos.DueMS <= env.clockMS:
		return Changed{ResultDue, pos}, nil
	}
	return Changed{}, nil
}
