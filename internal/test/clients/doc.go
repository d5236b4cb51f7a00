// Package clients runs one list of scenarios against the clients of all languages, on real nodes
// and through a proxy that loses requests and responses. The package contains only tests.
//
// Each language supplies a driver: a program on the library's public API, without assertions. The
// variable ALMANAC_DRIVERS lists the drivers, as in "typescript=PATH python=PATH". README.md in
// this directory describes the programs that a driver must implement.
//
// The tests need the build tag e2e.
package clients
