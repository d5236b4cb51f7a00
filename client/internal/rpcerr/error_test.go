package rpcerr

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Errors that gRPC generates, rather than a server, also have a remedy.
func TestErrorsWithoutDetailHaveARemedy(t *testing.T) {
	for code, reason := range map[codes.Code]Reason{
		codes.Unavailable: ReasonUnavailable, codes.ResourceExhausted: ReasonTooLarge,
		codes.Unimplemented: ReasonUnimplemented,
	} {
		if e := FromStatus(status.Error(code, "connection refused")); e.Reason != reason || e.Remedy == "" {
			t.Errorf("%v: %+v", code, e)
		}
	}
}

// The keys and values of map fields are checked too.
func TestInvalidTextInMaps(t *testing.T) {
	for field, m := range map[string]proto.Message{
		"now": &almanacv1.NodeOverview{Now: map[string]float64{"bad\xff": 1}},
		"targets[0].owner.topic": &almanacv1.BackupsLoadRequest{
			Targets: []*almanacv1.BackupTarget{
				{Keyspaces: map[uint64]uint64{1: 2}, Owner: &almanacv1.BackupOwner{Topic: "bad\xff"}},
			},
		},
		"": &almanacv1.BackupTarget{Keyspaces: map[uint64]uint64{1: 2}},
	} {
		if got := badText(m.ProtoReflect()); got != field {
			t.Errorf("got %q, not %q", got, field)
		}
	}
}
