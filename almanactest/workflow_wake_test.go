package almanactest_test

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

// A suspension names only some of these children.
func TestParentContinuesBeforeItsNextPoll(t *testing.T) {
	w := startWorkflows(t)
	child := client.NewTask[int, int](client.NewQueue("children", client.QueueOptions{}), "child", client.TaskOptions{})
	h := w.run(func(flow *client.Flow) error { return errorOf(child.RunChildren(flow, "all", make([]int, 50))) })
	w.await(h, snoozed)
	w.Advance(time.Hour) // The parent now polls once a minute.
	nextPoll := time.UnixMilli(w.AdvanceHandle(h).NextMs)
	w.serve(child.Handler(zero))
	w.wantResult(h, 1)
	if !w.Now().Before(nextPoll) {
		t.Error("the parent has waited for its poll")
	}
}
