// Package badinput tests how Almanac handles invalid input and a hostile environment: wrong command
// lines, requests above the limits, garbage on its ports, nodes of other clusters, corrupt files
// and a full disk. Each case must produce an error that states the problem and a remedy. No
// acknowledged write may be lost, and no process may crash. The package contains only tests.
//
// The tests need the build tag e2e.
package badinput
