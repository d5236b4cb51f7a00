//go:build !linux || race

package socket

import "net"

// Direct returns tcp. The race detector needs the standard library's calls, from which it learns
// that a write to a socket happens before the read of its bytes.
func Direct(tcp *net.TCPConn) net.Conn { return tcp }
