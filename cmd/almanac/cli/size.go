package cli

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/server/userinput"
)

// ByteCount formats a size with a binary unit, such as "1.5 MiB".
func ByteCount(n uint64) string {
	if n < 1<<10 {
		return fmt.Sprintf("%d B", n)
	}
	size, unit := float64(n)/(1<<10), 0
	for size >= 1<<10 && unit < 3 {
		size /= 1 << 10
		unit++
	}
	return fmt.Sprintf("%.1f %s", size, [...]string{"KiB", "MiB", "GiB", "TiB"}[unit])
}

// ByteSize is a flag for a size in bytes.
type ByteSize uint64

// Set implements pflag.Value.
func (n *ByteSize) Set(s string) error {
	v, err := userinput.ParseBytes(s)
	if err == nil {
		*n = ByteSize(v)
	}
	return err
}

// String implements pflag.Value. It formats zero as "0", which makes pflag omit the default from
// the help.
func (n *ByteSize) String() string {
	if *n == 0 {
		return "0"
	}
	return ByteCount(uint64(*n))
}

// Type implements pflag.Value.
func (n *ByteSize) Type() string { return "size" }
