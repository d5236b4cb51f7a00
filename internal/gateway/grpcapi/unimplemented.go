package grpcapi

import almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"

// AwaitAll implements almanacv1.RecordsServer. It responds as a node of the last release does.
func (*recordsServer) AwaitAll(r *almanacv1.RecordsAwaitRequest, to almanacv1.Records_AwaitAllServer) error {
	return almanacv1.UnimplementedRecordsServer{}.AwaitAll(r, to)
}
