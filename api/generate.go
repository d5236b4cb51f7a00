// Package api holds the protobuf definitions of the public API and, in its subdirectories, the code
// generated from them. It defines the public wire format and does not depend on how requests are
// served.
package api

//go:generate sh -c "cd .. && go tool -modfile=tools/go.mod buf lint && go tool -modfile=tools/go.mod buf generate"
