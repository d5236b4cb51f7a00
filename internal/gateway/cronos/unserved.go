package cronos

import (
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const internalService = "it is internal to CronosDB, whose nodes cannot join an Almanac cluster"

// unserved has a remedy for each service of CronosDB that Almanac lacks.
var unserved = map[string]string{
	"cronos_db_admin.AdminService": "use the commands `almanac cluster`, `almanac topic` and `almanac group`; " +
		"topics have no schemas, so validate payloads in the publisher",
	"cronos_db.TransactionService": "use the transactions of Almanac's own clients",
	"cronos_db.CrossRegionService": "spread one cluster over the regions with `almanac start --locality`",
	"cronos_db.ReplicationService": internalService,
	"cronos_db.RaftService":        internalService,
}

// RejectUnserved is the handler for calls to unregistered methods; pass it to
// grpc.UnknownServiceHandler.
func RejectUnserved(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	service, _, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/")
	if remedy, known := unserved[service]; known {
		return status.Errorf(codes.Unimplemented, "Almanac does not serve CronosDB's %s; %s", service, remedy)
	}
	return status.Errorf(codes.Unimplemented, "unknown method %.200q", method)
}
