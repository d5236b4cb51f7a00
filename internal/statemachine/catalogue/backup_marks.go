package catalogue

import "bytes"

// In a backup, the record of a keyspace or topic starts with marks, which are bytes of the value
// Extended. A release refuses a record with more marks than it knows, whatever the manifest says.
const (
	KeyspaceMarks = 1
	Format5Marks  = 3 // a topic at feature level 9
	Format6Marks  = 4 // a topic at feature level 10
)

// Mark returns a record with n marks.
func Mark(record []byte, n int) []byte { return append(bytes.Repeat([]byte{Extended}, n), record...) }

// Unmark returns a record without its marks, and their number.
func Unmark(marked []byte) (record []byte, marks int) {
	for marks < len(marked) && marked[marks] == Extended {
		marks++
	}
	return marked[marks:], marks
}
