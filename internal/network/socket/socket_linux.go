//go:build !race

package socket

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"unsafe"
)

// maxTransfer limits the bytes of one system call, because the runtime cannot preempt the call.
const maxTransfer = 256 << 10

// Direct returns a connection that behaves like tcp, but bypasses the Go scheduler in its reads and
// writes. Its method NetConn returns tcp.
func Direct(tcp *net.TCPConn) net.Conn {
	raw, err := tcp.SyscallConn()
	if err != nil {
		return tcp
	}
	c := &direct{Conn: tcp}
	c.in.init("read", syscall.SYS_READ, raw.Read)
	c.out.init("write", syscall.SYS_WRITE, raw.Write)
	return c
}

type direct struct {
	net.Conn
	in, out direction
}

// direction reads or writes. It holds the argument and the results of the current call, so that a
// call allocates nothing.
type direction struct {
	name string
	trap uintptr
	// poll calls its argument, and again whenever the socket is ready, until that returns true.
	poll    func(func(fd uintptr) bool) error
	attempt func(fd uintptr) bool

	mu    sync.Mutex // guards the following fields for a whole Read or Write
	buf   []byte
	n     int
	errno syscall.Errno
}

func (d *direction) init(name string, trap uintptr, poll func(func(uintptr) bool) error) {
	d.name, d.trap, d.poll = name, trap, poll
	d.attempt = func(fd uintptr) bool {
		for d.errno = syscall.EINTR; d.errno == syscall.EINTR; {
			n, _, errno := syscall.RawSyscall(d.trap, fd, uintptr(unsafe.Pointer(&d.buf[0])), uintptr(len(d.buf)))
			d.n, d.errno = int(n), errno
		}
		return d.errno != syscall.EAGAIN
	}
}

// transfer waits until it can read or write a part of b, which must not be empty. It returns the
// errors that a net.TCPConn would return.
func (c *direct) transfer(d *direction, b []byte) (int, error) {
	d.buf = b[:min(len(b), maxTransfer)]
	err := d.poll(d.attempt)
	d.buf = nil
	if failed, ok := errors.AsType[*net.OpError](err); ok {
		err = failed.Err
	} else if err == nil && d.errno != 0 {
		err = os.NewSyscallError(d.name, d.errno)
	}
	if err != nil {
		return 0, &net.OpError{Op: d.name, Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: err}
	}
	return d.n, nil
}

// Read implements net.Conn.
func (c *direct) Read(b []byte) (int, error) {
	if len(b) == 0 {
		return c.Conn.Read(b)
	}
	c.in.mu.Lock()
	defer c.in.mu.Unlock()
	n, err := c.transfer(&c.in, b)
	if n == 0 && err == nil {
		err = io.EOF
	}
	return n, err
}

// Write implements net.Conn.
func (c *direct) Write(b []byte) (sent int, err error) {
	c.out.mu.Lock()
	defer c.out.mu.Unlock()
	for sent < len(b) && err == nil {
		var n int
		n, err = c.transfer(&c.out, b[sent:])
		sent += n
	}
	return sent, err
}

// NetConn returns the underlying socket, like tls.Conn.NetConn.
func (c *direct) NetConn() net.Conn { return c.Conn }
