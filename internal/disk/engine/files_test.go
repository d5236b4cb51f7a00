package engine

import "testing"

// More tables stay open only if 12,000 files remain, which a node's ports need by default.
func TestOpenTablesGrowWithTheFileLimit(t *testing.T) {
	for _, tc := range []struct{ limit, tables, spare int }{
		{1024, 256, 412}, {16_384, 1024, 14_236}, {20_000, 4096, 14_780}, {65_536, 4096, 60_316},
	} {
		if tables, spare := openTables(tc.limit), spareFiles(tc.limit); tables != tc.tables || spare != tc.spare {
			t.Errorf("a limit of %d gives %d tables and %d spare files, want %d and %d",
				tc.limit, tables, spare, tc.tables, tc.spare)
		}
	}
}
