package diagnosis

import (
	"cmp"
	"fmt"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// blockedKeyProblems returns a problem for each of the first MaxOverviewGroups groups whose dead
// letters block ordering keys, and one for all further groups.
func blockedKeyProblems(lags map[groupName]timeline.Backlog) (problems []*almanacv1.Problem) {
	var names []groupName
	for name, b := range lags {
		if b.BlockedKeys > 0 {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, func(a, b groupName) int {
		return cmp.Or(cmp.Compare(lags[b].BlockedKeys, lags[a].BlockedKeys),
			cmp.Compare(a.topic, b.topic), cmp.Compare(a.group, b.group))
	})
	listed := names[:min(MaxOverviewGroups, len(names))]
	for _, name := range listed {
		problems = append(problems, blockedKeyProblem(name, lags[name].BlockedKeys))
	}
	if more := len(names) - len(listed); more > 0 {
		problems = append(problems, &almanacv1.Problem{Text: fmt.Sprintf(
			"of the groups that have blocked keys, %d more are not listed; almanac group describe counts the "+
				"blocked keys of each", more)})
	}
	return problems
}

// blockedKeyProblem advises a retry of only the blocking letters, because later events have
// overtaken the others.
func blockedKeyProblem(name groupName, count uint64) *almanacv1.Problem {
	keys := fmt.Sprintf("%d ordering keys that dead letters block", count)
	if count == 1 {
		keys = "1 ordering key that a dead letter blocks"
	}
	retry := fmt.Sprintf("almanac dlq redrive %s --group %s --blocking",
		fault.ShellQuote(name.topic), fault.ShellQuote(name.group))
	text := fmt.Sprintf("group %s of topic %s has %s; fix the cause, and run %s", name.group, name.topic, keys, retry)
	return &almanacv1.Problem{Text: text, Topic: name.topic, Group: name.group, BlockedKeys: count}
}
