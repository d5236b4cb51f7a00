package client

import (
	"context"
	"strings"
	"testing"
)

func TestDeleteRefusesAnEmptyPrefix(t *testing.T) {
	_, c := start(t)
	ctx := t.Context()
	must[uint64](t)(c.KV.Put(ctx, []byte("k"), []byte("1")))
	everything := Prefix([]byte(""))

	_, err := c.KV.Delete(ctx, everything)
	wantReason(t, err, ReasonInvalid)
	_, err = c.KV.Txn(ctx, Txn{Then: []Op{OpDelete(everything)}})
	wantReason(t, err, ReasonInvalid)
	_, err = c.KV.Txn(ctx, Txn{Else: []Op{OpTxn(Txn{Then: []Op{OpDelete(everything)}})}})
	wantReason(t, err, ReasonInvalid)
	_, err = c.Update(ctx, func(tx *Tx) error { return tx.Delete(ctx, everything) })
	wantReason(t, err, ReasonInvalid)

	if d := must[DeleteResult](t)(c.KV.Delete(ctx, From(nil))); d.Deleted != 1 {
		t.Errorf("the remedy deletes %d keys", d.Deleted)
	}
}

func TestWorkerRefusesNumberedWeekdaysFromQuartz(t *testing.T) {
	_, c := start(t)
	for cron, want := range map[string]string{
		"0 0 9 ? * 2":     "write mon if the rule is from Quartz, and otherwise tue",
		"0 0 9 ? * 2-6 *": "write mon-fri if",
		"0 9 ? * 7#3":     "write sat#3 if the rule is from Quartz, and otherwise sun#3",
		"0 0 9 ? * mon#2": "", "0 0 9 ? * 0-4": "", "0 0 9 ? * */2": "", "0 9 * * 2": "", "0 0 9 2 * ?": "",
	} {
		run := func(context.Context, int) (int, error) { return 0, nil }
		task := NewTask[int, int](NewQueue("q", QueueOptions{}), "report", TaskOptions{Cron: cron})
		_, err := servedQueues(c, []TaskHandler{task.Handler(run)})
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", cron, err, want)
		}
	}
}
