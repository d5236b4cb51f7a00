package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// UpdateDeliveries implements almanacv1.EventsServer.
func (s *eventsServer) UpdateDeliveries(
	context.Context, *almanacv1.UpdateDeliveriesRequest,
) (*almanacv1.UpdateDeliveriesResponse, error) {
	return nil, s.status(fault.New(fault.Unimplemented, "this node cannot update deliveries").WithRemedy("use Settle"))
}
