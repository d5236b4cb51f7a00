package push

import (
	"encoding/base64"
	"net/url"
	"strconv"
	"strings"
	"unicode"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// These are the limits of a push target.
const (
	maxURLBytes    = 2048
	minSecretBytes = 16 // of the decoded key
	maxSecretBytes = 128
)

// ParseURL validates the URL of a push target. Its errors do not quote the URL, which may contain a
// credential.
func ParseURL(text string) (*url.URL, error) {
	invalid := func(problem string) *fault.Error {
		return fault.New(fault.Invalid, "the push URL %s", problem).
			WithRemedy("use a URL such as https://example.com/hooks/almanac")
	}
	if len(text) > maxURLBytes {
		return nil, invalid("must not be longer than " + strconv.Itoa(maxURLBytes) + " bytes")
	}
	if strings.ContainsFunc(text, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) }) {
		return nil, invalid("must not contain spaces or control characters")
	}
	if scheme, _, ok := strings.Cut(strings.ToLower(text), "://"); !ok || scheme != "http" && scheme != "https" {
		return nil, invalid("must start with https:// or http://")
	}
	u, err := url.Parse(text)
	switch {
	case err != nil:
		return nil, invalid("is malformed")
	case u.User != nil:
		return nil, invalid("must not contain a user name or a password").
			WithRemedy("authenticate the requests by their signature: pass --push-secret-file")
	case u.Hostname() == "":
		return nil, invalid("must have a host")
	case strings.Contains(text, "#"):
		return nil, invalid("must not have a fragment, because HTTP does not send it")
	}
	if port, err := strconv.ParseUint(u.Port(), 10, 16); u.Port() != "" && (err != nil || port == 0) {
		return nil, invalid("must have a port from 1 to 65535")
	}
	return u, nil
}

// CheckSecret validates a Standard Webhooks signing secret: a key in base64, usually with the
// prefix "whsec_". Its errors do not quote the secret.
func CheckSecret(secret string) error {
	const remedy = `create one with: echo "whsec_$(openssl rand -base64 32)" > FILE`
	key, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(secret, "whsec_"))
	switch {
	case err != nil || strings.ContainsAny(secret, "\r\n"):
		return fault.New(fault.Invalid, "the push secret is malformed: it must be whsec_ followed by base64").
			WithRemedy(remedy)
	case len(key) < minSecretBytes || len(key) > maxSecretBytes:
		return fault.New(fault.Invalid, "the key in the push secret must have %d to %d bytes, but has %d",
			minSecretBytes, maxSecretBytes, len(key)).WithRemedy(remedy)
	}
	return nil
}
