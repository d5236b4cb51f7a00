package client

import (
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// A proxy that stops forwarding one stream still carries the others on the same connection.
func TestSubscriptionNeedsPongsBeyondProxyLimit(t *testing.T) {
	for _, proxied := range []bool{false, true} {
		s := &Subscription{node: new(server), keepsEvents: true, keepsUntilDeadline: true}
		s.heartbeat = heartbeat{via: s.node, opened: true}
		s.node.proxied.Store(proxied)
		large := &almanacv1.SubscribeOpen{Member: strings.Repeat("m", proxyBodyBytes)}
		s.countSent(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: large}})

		_ = s.handleResponse(t.Context(), &almanacv1.SubscribeResponse{})
		if stays := s.showsLife(minDataBytes); stays == proxied {
			t.Errorf("proxied: %t; stays without a pong: %t", proxied, stays)
		}
		_ = s.handleResponse(t.Context(), &almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Pong{}})
		if !s.showsLife(0) {
			t.Errorf("proxied: %t; leaves despite a pong", proxied)
		}
	}
}

func TestOnlyItsOwnDataShowsThatAProxiedStreamLives(t *testing.T) {
	s := &Subscription{node: new(server), keepsEvents: true, keepsUntilDeadline: true}
	for _, via := range []*server{s.node, new(server)} {
		via.proxied.Store(true)
		s.heartbeat = heartbeat{via: via, opened: true}
		const windowUpdate = 13
		if own := via != s.node; s.showsLife(windowUpdate) || s.showsLife(minDataBytes) != own {
			t.Errorf("the member misjudges its node; own connection: %t", own)
		}
	}
}
