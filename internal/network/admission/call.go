package admission

import "context"

// These functions serve code that reserves and releases memory in the middle of a call.

// CallOf returns the Call that ctx carries, or else a Call without a limit.
func CallOf(ctx context.Context) *Call {
	if c, ok := ctx.Value(callKey{}).(*Call); ok {
		return c
	}
	return &Call{}
}

// Release returns n bytes that Hold has reserved.
func (c *Call) Release(n int) {
	if c.in == nil || c.in.Bytes == nil {
		return
	}
	c.held.Add(-int64(n))
	c.in.Bytes.Put(n)
	c.in.part.Put(n)
}
