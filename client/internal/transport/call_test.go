package transport

import (
	"testing"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestWritesOfAKeyspaceShareAKind(t *testing.T) {
	put := &almanacv1.PutRequest{Keyspace: "a"}
	for _, same := range []proto.Message{
		&almanacv1.DeleteRequest{Keyspace: "a"},
		&almanacv1.TxnRequest{Keyspace: "a"},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Put{Put: put}},
	} {
		if kindOf(same) != kindOf(put) {
			t.Errorf("%T may pass an earlier put", same)
		}
	}
	for _, other := range []proto.Message{&almanacv1.PutRequest{Keyspace: "b"}, &almanacv1.CommitRequest{}} {
		if kindOf(other) == kindOf(put) {
			t.Errorf("%T waits behind an unrelated put", other)
		}
	}
}
