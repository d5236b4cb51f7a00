package client

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// forgetful is a server that creates keyspaces, and drops the connection before it responds to the
// first request.
type forgetful struct {
	almanacv1.UnimplementedKeyspacesServer
	made int
}

func (f *forgetful) Create(
	context.Context, *almanacv1.KeyspacesCreateRequest,
) (*almanacv1.KeyspacesCreateResponse, error) {
	if f.made++; f.made == 1 {
		return nil, errLost
	}
	return &almanacv1.KeyspacesCreateResponse{}, nil
}

// Creating a keyspace is retried only with if_not_exists. Otherwise the retry could fail on the
// keyspace that the first attempt created.
func TestCreateKeyspaceRetriesWithIfNotExists(t *testing.T) {
	for _, mayExist := range []bool{true, false} {
		c := openService(t, func(s *grpc.Server) { almanacv1.RegisterKeyspacesServer(s, &forgetful{}) })
		_, err := c.Keyspaces.Create(t.Context(), &almanacv1.KeyspacesCreateRequest{Name: "k", IfNotExists: mayExist})
		if (err == nil) != mayExist {
			t.Errorf("if it may exist, %v: %v", mayExist, err)
		}
	}
}
