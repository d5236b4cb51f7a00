package grpcapi

import (
	"bytes"
	"context"
)

// encryptedPagesLevel is the feature level from which page tokens are encrypted. A node of 0.5.0
// would take such a token for a key beyond the last range, and silently end the list.
const encryptedPagesLevel = 10

// pageToken returns the token of the page that starts at a logical key. Range boundaries are user
// keys, so the token must not reveal it.
func (s *clusterServer) pageToken(ctx context.Context, key []byte) []byte {
	token := s.authorizer.EncryptPage(key)
	if bytes.Equal(token, key) || s.issuesPlainPages(ctx) {
		return key
	}
	return token
}

// pageStart is the inverse of pageToken.
func (s *clusterServer) pageStart(ctx context.Context, token []byte) ([]byte, error) {
	return s.authorizer.DecryptPage(token, func() bool { return s.issuesPlainPages(ctx) })
}

func (s *clusterServer) issuesPlainPages(ctx context.Context) bool {
	level, err := s.upgrades.Level(ctx, encryptedPagesLevel)
	return err == nil && level < encryptedPagesLevel
}
