package datadir

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/almanacdb/almanac/internal/core/fault"
)

var (
	// shellSyntax matches ~user, $VAR, ${VAR}, $(command), `command`, %VAR% and enclosing quotes.
	shellSyntax = regexp.MustCompile(`^~[^/]*|\$\w+|\$[{(][^})]*[})]?|` + "`.*`" + `|%[A-Za-z_]\w{2,}%|` +
		`^["'“‘].*["'”’]$`)
	// remotePath matches a URL, user@host:path, host:/path and \\host\share.
	remotePath = regexp.MustCompile(`^[^/]*@[^/]*:|^[^/]+:[/\\]|^\\\\`)
	// hostPrefix matches host:path, which scp, rsync and rclone also read as a remote location.
	hostPrefix = regexp.MustCompile(`^[\w.-]+:`)
	// timeOfDay matches a file name that contains a time, such as backup-12:30. This keeps the name
	// from being mistaken for host:path.
	timeOfDay = regexp.MustCompile(`^([^/:]*[^/:.\d])?\d*\d\d:[0-5]\d(\D|$)`)
)

// ShellSyntax returns the first piece of unexpanded shell syntax in a path, such as $HOME. It
// returns the empty string if there is none.
func ShellSyntax(path string) string { return shellSyntax.FindString(path) }

// LocalPath validates a path that a user has supplied, and returns the path to open. An empty path
// is returned unchanged.
//
// It expands a leading ~/, because no shell expands the paths in configuration files and service
// definitions. It rejects other shell syntax, such as $HOME, and remote locations, such as
// host:/dir. Otherwise the program would create local files with those literal names.
//
// If a file with such a name already exists, LocalPath accepts the path, because the file may hold
// data. However, it always rejects a path that is clearly remote, such as a URL.
func LocalPath(path string) (string, error) {
	hasVolume := filepath.VolumeName(path) != "" // On Windows, C:\dir and \\host\share are ordinary paths.
	_, err := os.Lstat(path)
	exists := err == nil
	hasHost := hostPrefix.MatchString(path) && !timeOfDay.MatchString(path)
	if !hasVolume && (remotePath.MatchString(path) || hasHost && !exists) {
		return "", fault.New(fault.Invalid, "%q is a remote location, not a path on this machine", path).
			WithRemedy(
				"mount the remote location and use the mount point; if you meant a local path with this name, write %s",
				fault.ShellQuote("./"+path))
	}
	if exists {
		return path, nil
	}
	if path == "~" || strings.HasPrefix(filepath.ToSlash(path), "~/") {
		home, err := os.UserHomeDir()
		if err != nil || !filepath.IsAbs(home) {
			return "", fault.New(fault.Invalid, "cannot expand ~ in %q: the home directory is unknown", path).
				WithRemedy("write the full path")
		}
		return LocalPath(filepath.Join(home, path[1:]))
	}
	if syntax := ShellSyntax(path); syntax != "" {
		return "", fault.New(fault.Invalid, "the path %q contains %s, which only a shell interprets", path, syntax).
			WithRemedy(
				"write the full path without variables or quotes; if these characters really are part of the name, " +
					"create the path first")
	}
	return path, nil
}
