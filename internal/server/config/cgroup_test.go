package config

import (
	"fmt"
	"strings"
	"testing"
	"testing/fstest"
)

// machine returns a file system with a process's cgroup membership and files below /sys/fs/cgroup.
func machine(membership string, files map[string]string) fstest.MapFS {
	root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(membership)}}
	for name, text := range files {
		root["sys/fs/cgroup/"+name] = &fstest.MapFile{Data: []byte(text + "\n")}
	}
	return root
}

func TestCgroupMemoryLimitIsLowestOfAncestors(t *testing.T) {
	const v1, v1File = "5:cpu,cpuacct:/x\n4:memory:/docker/c\n0::/\n", "memory.limit_in_bytes"
	for _, x := range []struct {
		name, membership string
		files            map[string]string
		want             int64
	}{
		{"no cgroups", "", nil, 0},
		{"v2 container", "0::/\n", map[string]string{"memory.max": "500"}, 500},
		{"v2 without a limit", "0::/\n", map[string]string{"memory.max": "max"}, 0},
		{"v2 service", "0::/a/b:c\n", map[string]string{"a/b:c/memory.max": "300", "a/memory.max": "400"}, 300},
		{"v2 parent", "0::/a/b\n", map[string]string{"a/b/memory.max": "max", "a/memory.max": "400"}, 400},
		{"v2 sibling", "0::/a\n", map[string]string{"b/memory.max": "400"}, 0},
		{"v1 host", v1, map[string]string{"memory/docker/c/" + v1File: "600", "x/memory.max": "1"}, 600},
		{"v1 container", v1, map[string]string{"memory/" + v1File: "700"}, 700},
		{"v1 without a limit", v1, map[string]string{"memory/" + v1File: "9223372036854771712"}, 0},
	} {
		if got := cgroupMemoryLimit(machine(x.membership, x.files)); got != x.want {
			t.Errorf("%s: limit %d, want %d", x.name, got, x.want)
		}
	}
}

func TestLoadFitsMemoryToContainer(t *testing.T) {
	for _, x := range []struct {
		name              string
		limitMiB, wantMiB int64
		file, env         string
		args              []string
		warning           string
	}{
		{name: "small container", limitMiB: 256, wantMiB: 192},
		{name: "large container", limitMiB: 8192, wantMiB: 2048},
		{name: "tiny container", limitMiB: 128, wantMiB: 128, warning: "at least 171 MiB"},
		{name: "the suggested limit", limitMiB: 171, wantMiB: 128},
		{name: "empty setting", limitMiB: 256, wantMiB: 192, file: "memory:\n"},
		{name: "explicit and within", limitMiB: 256, wantMiB: 240, args: []string{"--memory", "240Mi"}},
		{name: "flag above", limitMiB: 256, wantMiB: 2048, args: []string{"--memory", "2GiB"},
			warning: "limit of 256 MiB"},
		{name: "file above", limitMiB: 256, wantMiB: 512, file: "memory: 512m\n", warning: "limit of 256 MiB"},
		{name: "variable above", limitMiB: 256, wantMiB: 1024, env: "1Gi", warning: "limit of 256 MiB"},
	} {
		t.Run(x.name, func(t *testing.T) {
			root := machine("0::/\n", map[string]string{"memory.max": fmt.Sprint(x.limitMiB << 20)})
			c, err := loadWith(t, root, x.file, map[string]string{"ALMANAC_MEMORY": x.env}, x.args...)
			if err != nil {
				t.Fatal(err)
			}
			warnings := strings.Join(c.Warnings, "\n")
			if c.Node.Memory>>20 != x.wantMiB || (warnings == "") != (x.warning == "") ||
				!strings.Contains(warnings, x.warning) {
				t.Errorf("%d MiB with warnings %q, want %d MiB and %q",
					c.Node.Memory>>20, warnings, x.wantMiB, x.warning)
			}
		})
	}
}
