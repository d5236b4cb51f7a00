package grpcapi

import (
	"context"
	"net/url"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/push"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// pushRequest is a request that may change where a consumer group pushes its events.
type pushRequest interface {
	topicRequest
	GetPush() *almanacv1.PushSettings
}

// groupRule is the authorization rule for creating or altering a group. Pushing gives the topic's
// events to a third party, and makes the cluster send requests, so it needs both permissions.
var groupRule = auth.Needs(func(r pushRequest) ([]rbac.Grant, error) {
	grants := []rbac.Grant{rbac.OnTopic(rbac.Subscribe, r.GetTopic())}
	if r.GetPush() != nil {
		grants = append(grants, rbac.OnTopic(rbac.Manage, r.GetTopic()))
	}
	return grants, nil
})

// visibleGroup describes a group for a caller who may inspect its topic. The path or the query of a
// push URL is often all that a sender needs to know, so only subscribers see them.
func (s *groupsServer) visibleGroup(ctx context.Context, topic string, g *catalogue.Group) *almanacv1.Group {
	m := s.groupMessage(g)
	if m.PushUrl == "" || s.authorizer.May(ctx, rbac.OnTopic(rbac.Subscribe, topic)) {
		return m
	}
	m.PushUrl = "..."
	if u, err := url.Parse(g.Push.URL); err == nil {
		m.PushUrl = u.Scheme + "://" + u.Host + "/..."
	}
	return m
}

// setPush validates the fields that are set in m, and copies them to p.
func (s *groupsServer) setPush(p *catalogue.Push, m *almanacv1.PushSettings) error {
	if m == nil {
		return nil
	}
	switch {
	case m.GetUrl() != "":
		if err := s.pusher.CheckURL(m.GetUrl()); err != nil {
			return err
		}
		p.URL = m.GetUrl()
	case m.Url != nil:
		p.URL, p.Secret = "", ""
	}
	switch {
	case m.GetSecret() != "" && p.URL == "":
		return fault.New(fault.Invalid, "a push secret requires a push URL").WithRemedy("set the URL too, with --push")
	case m.GetSecret() != "":
		p.Secret = m.GetSecret()
		return push.CheckSecret(p.Secret)
	case m.Secret != nil:
		p.Secret = ""
	}
	return nil
}
