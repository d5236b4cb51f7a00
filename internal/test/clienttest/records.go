package clienttest

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// recordsServer is the Records service. It stores nothing.
type recordsServer struct {
	almanacv1.UnimplementedRecordsServer
}

// Load implements Records. Every job is ready, and has no steps.
func (recordsServer) Load(_ context.Context, r *almanacv1.RecordsLoadRequest) (*almanacv1.RecordsLoadResponse, error) {
	response := new(almanacv1.RecordsLoadResponse)
	for i := range r.GetEvents() {
		record := &almanacv1.JobRecord{Index: uint32(i), Status: almanacv1.JobStatus_JOB_STATUS_READY}
		response.Records = append(response.Records, record)
	}
	return response, nil
}
