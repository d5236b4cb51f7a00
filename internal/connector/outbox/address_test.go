package outbox

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// writeServerFile writes a private file into PostgreSQL's directory, which may belong to another
// user than the test.
func (f *fixture) writeServerFile(name, text string) {
	check(f.t, f.execAs("postgres",
		fmt.Sprintf(`COPY (SELECT string_to_table('%s', E'\n')) TO PROGRAM 'cat > %s'`, text, name)))
}

// reload makes PostgreSQL's changed files take effect for new connections.
func (f *fixture) reload() {
	const loadTime = "SELECT pg_conf_load_time()::text"
	before := f.column(loadTime)[0]
	check(f.t, f.execAs("postgres", "SELECT pg_reload_conf()"))
	poll.True(f.t, "the reload", func() bool { return f.column(loadTime)[0] != before })
}

// useNewCA gives PostgreSQL a certificate of a new CA, and returns the path of the CA's own.
func (f *fixture) useNewCA() string {
	dir := certs.Dir{Path: f.t.TempDir(), Now: time.Now}
	check(f.t, dir.NewAuthority())
	check(f.t, dir.EnsureNode("127.0.0.1"))
	for _, extension := range []string{".crt", ".key"} {
		text, err := os.ReadFile(filepath.Join(dir.Path, "tls"+extension))
		check(f.t, err)
		f.writeServerFile("server"+extension, string(text))
	}
	check(f.t, f.execAs("postgres", "ALTER SYSTEM SET ssl = on"))
	f.reload()
	return filepath.Join(dir.Path, "ca.crt")
}

// address replaces the word SERVER with the relay's role, the host, the port and the database.
func (f *fixture) address(pattern string) string {
	return strings.Replace(pattern, "SERVER", fmt.Sprintf("relay@127.0.0.1:%d/postgres", f.postgres.Port), 1)
}

func TestOpenAcceptsURLsOfOtherDrivers(t *testing.T) {
	f := newFixture(t)
	f.useNewCA()
	for pattern, wantTLS := range map[string]string{
		"ecto://SERVER?pool_size=10&timeout=5000&reconnect=true":              "TLSv1.3",
		"postgres://SERVER?idle_timeout=5&prepare=false&ApplicationName=shop": "TLSv1.3",
		"postgis://SERVER":                                                    "TLSv1.3",
		"postgresql+psycopg://SERVER":                                         "TLSv1.3",
		"postgresql+asyncpg://SERVER?ssl=require":                             "TLSv1.3",
		"jdbc:postgresql://SERVER?ssl=false&currentSchema=shop":               "",
		"postgresql://SERVER?schema=public&pgbouncer=true&connection_limit=1": "TLSv1.3",
		"postgres://SERVER?sslmode=no-verify":                                 "TLSv1.3",
		"postgres://SERVER?sslmode=require&ssl=0":                             "TLSv1.3",
		"postgres://SERVER?host=127.0.0.2&hostaddr=127.0.0.1":                 "TLSv1.3",
		"postgres://SERVER?ssl_min_protocol_version=TLSv1.2":                  "TLSv1.3",
		"postgres://SERVER?ssl_max_protocol_version=TLSv1.2":                  "TLSv1.2",
	} {
		db, err := Open(f.ctx, f.address(pattern))
		if err != nil {
			t.Fatalf("%s: %v", pattern, err)
		}
		got, err := query(f.ctx, db, pgx.RowTo[string],
			"SELECT coalesce(version, '') FROM pg_stat_ssl WHERE pid = pg_backend_pid()")
		db.Close()
		if err != nil || got[0] != wantTLS {
			t.Errorf("%s: got %q and %v, want %q", pattern, got, err, wantTLS)
		}
	}
}

func TestOpenNamesTheOffendingPart(t *testing.T) {
	f := newFixture(t, "ssl_max_protocol_version=TLSv1.2")
	f.useNewCA()
	bouncer, err := f.postgres.StartBouncer(f.ctx, "relay")
	check(t, err)
	defer bouncer.Close()
	for pattern, want := range map[string]string{
		"postgres://SERVER?ssl=1":                                  "certificate",
		"mysql://SERVER":                                           "scheme",
		"postgres://SERVER?connect_timeout=5&sslmode=on":           "sslmode is invalid",
		"postgres://SERVER?sslmode=require&connect_timeout=5s":     "connect_timeout is invalid",
		"postgres://SERVER?hostaddr=localhost":                     "hostaddr is invalid",
		"postgres://SERVER?ssl_min_protocol_version=3":             "ssl_min_protocol_version is invalid",
		"postgres://SERVER?ssl=1&ssl_min_protocol_version=TLSv1.3": "protocol version",
		"postgres://SERVER?ssl=verify-full":                        "certificate",
		"postgres://SERVER?sslaccept=strict":                       "remove that parameter",
		bouncer.URL("relay", "postgres") + "&sslmode=require":      "enable TLS",
		bouncer.URL("relay", "postgres") + "&sslaccept=strict":     "remove that parameter",
	} {
		_, err := Open(f.ctx, f.address(pattern))
		wantError(t, err, want)
	}
}

func TestSSLTrueVerifiesTheServer(t *testing.T) {
	for parameters, verifies := range map[string]bool{
		"ssl=true":                 true,
		"ssl=true ":                true,
		"ssl = %74rue\n":           true,
		"ssl=1":                    true,
		"ssl=true&sslmode=require": false,
	} {
		config, err := poolConfig("postgres://db.test/shop?" + parameters)
		if err != nil {
			t.Fatal(err)
		}
		conn := config.ConnConfig
		if conn.TLSConfig == nil || conn.TLSConfig.InsecureSkipVerify == verifies || len(conn.Fallbacks) > 0 {
			t.Errorf("%s: got the settings %+v, and %d fallbacks", parameters, conn.TLSConfig, len(conn.Fallbacks))
		}
	}
}

func FuzzParseAddress(f *testing.F) {
	f.Add("postgis://shop:", "@127.0.0.1/shop?ssl=1&connect_timeout=x")
	f.Add("host=127.0.0.1 password='", "")
	namesFile := regexp.MustCompile("file|cert|key|service|%")
	f.Fuzz(func(t *testing.T, before, after string) {
		if namesFile.MatchString(before + after) {
			return // The driver would read it.
		}
		_, err := parseAddress(standardAddress(before + "hunter2" + after))
		if err != nil && strings.Contains(describe(err), "hunter2") {
			t.Errorf("the error quotes the address: %v", err)
		}
	})
}
