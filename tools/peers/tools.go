//go:build tools

// Package peers pins the versions of the systems that end-to-end tests and benchmarks compare
// Almanac with: the etcd server, etcdctl and NATS. It also pins the client grpcurl.
package peers

import (
	_ "github.com/fullstorydev/grpcurl/cmd/grpcurl"
	_ "github.com/nats-io/nats-server/v2"
	_ "go.etcd.io/etcd/etcdctl/v3"
	_ "go.etcd.io/etcd/server/v3"
)
