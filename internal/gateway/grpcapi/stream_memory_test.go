package grpcapi

import (
	"slices"
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/admission"
)

func TestStreamCallsReserveMemoryForTheirLists(t *testing.T) {
	o := with(&routes{}, Options{Cluster: testCluster, Node: node{oracle: 1}})
	o.MemoryLimiter = &admission.MemoryLimiter{Bytes: admission.NewPool(1 << 20)}
	stream, err := almanacv1.NewKVClient(dial(t, New(o))).Stream(testContext(t))
	if err != nil {
		t.Fatal(err)
	}
	compares := slices.Repeat([]*almanacv1.Compare{{}}, 10_000) // 20 kB in a request
	guarded := &almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{OnlyIf: &almanacv1.Guard{Compares: compares}}}}
	sendCalls(t, stream,
		&almanacv1.StreamCall{Id: 1, Request: &almanacv1.StreamCall_Txn{Txn: &almanacv1.TxnRequest{Compares: compares}}},
		&almanacv1.StreamCall{Id: 2, Request: &almanacv1.StreamCall_Publish{Publish: guarded}})
	for id, reply := range receive(t, stream, 2) {
		if remedy := reply.GetError().GetDetail().GetRemedy(); !strings.Contains(remedy, "more memory") {
			t.Errorf("call %d got %v", id, reply)
		}
	}
}
