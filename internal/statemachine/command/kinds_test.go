package command

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Puts in nested branches and published events need disk space. Commands that free space do not.
func TestGrows(t *testing.T) {
	put, del := mvcc.Op{Kind: mvcc.OpPut, Span: point("a")}, mvcc.Op{Kind: mvcc.OpDelete, Span: point("a")}
	nested := mvcc.Op{Kind: mvcc.OpTxn, Txn: &mvcc.Txn{Else: []mvcc.Op{put}}}
	for name, x := range map[string]struct {
		kind Kind
		body any
		want bool
	}{
		"put":     {KindTxn, &mvcc.Txn{Then: []mvcc.Op{put}}, true},
		"else":    {KindTxn, &mvcc.Txn{Else: []mvcc.Op{del, put}}, true},
		"nested":  {KindTxn, &mvcc.Txn{Then: []mvcc.Op{nested}}, true},
		"delete":  {KindTxn, &mvcc.Txn{Then: []mvcc.Op{del}}, false},
		"publish": {KindPublish, &timeline.Publish{}, true},
		"ack":     {KindSettle, &timeline.Settle{}, false},
		"bound":   {KindSetBound, &SetBound{}, false},
	} {
		if Grows(mustEncode(t, Header{Kind: x.kind}, x.body)) != x.want {
			t.Errorf("%s: %v", name, !x.want)
		}
	}
}
