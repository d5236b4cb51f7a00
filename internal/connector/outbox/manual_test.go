package outbox

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// manual returns the outbox's pages for developers and for operators.
func manual(t *testing.T) string {
	developing, err := os.ReadFile("../../../docs/developing/postgresql.md")
	check(t, err)
	operating, err := os.ReadFile("../../../docs/operating/outbox.md")
	check(t, err)
	return string(developing) + string(operating)
}

// example returns the manual's first code block in a language that contains a text.
func example(t *testing.T, language, text string) string {
	for _, block := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(manual(t), -1) {
		if strings.Contains(block[1], text) {
			return block[1]
		}
	}
	t.Fatalf("the manual has no %s example with %q", language, text)
	return ""
}

func placeOrder(ctx context.Context, db *pgxpool.Pool, id int) error {
	return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "INSERT INTO orders (id, state) VALUES ($1, 'open')", id); err != nil {
			return err
		}
		_, err := tx.Exec(ctx, "SELECT almanac.publish('reminders', $1::jsonb, id => $2, delay => $3)",
			map[string]int{"order": id}, fmt.Sprint("pay-", id), 24*time.Hour)
		return err
	})
}

func remind(ctx context.Context, c *client.Client, db *pgxpool.Pool, send func(order int) error) error {
	options := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{Topic: "reminders", Group: "mail"}}
	return c.Events.Work(ctx, options, func(ctx context.Context, e *client.Event) error {
		var job struct{ Order int }
		if err := json.Unmarshal(e.Payload, &job); err != nil {
			return client.GiveUp(err)
		}
		var open bool
		err := db.QueryRow(ctx, "SELECT EXISTS (SELECT FROM orders WHERE id = $1 AND state = 'open')", job.Order).Scan(&open)
		if err != nil || !open {
			return err
		}
		return send(job.Order)
	})
}

func TestManualSQLAndGo(t *testing.T) {
	f := newFixture(t)
	f.createTopic("reminders", client.TopicOptions{Partitions: 1})
	check(t, f.execAs("shop", example(t, "sql", "INSERT INTO orders")))
	f.drain("reminders")
	f.wantPayloads("reminders", `{"order": 17}`)
	check(t, f.execAs("shop", example(t, "sql", "UPDATE orders")))
	f.drain("reminders")
	f.wantPayloads("reminders")

	// The handler skips order 18, whose cancel has not been relayed.
	pool, err := pgxpool.New(f.ctx, f.url("shop"))
	check(t, err)
	defer pool.Close()
	check(t, placeOrder(f.ctx, pool, 18))
	check(t, placeOrder(f.ctx, pool, 19))
	f.drain("reminders")
	f.exec("UPDATE orders SET state = 'paid' WHERE id = 18; SELECT almanac.cancel('reminders', 'pay-18')")
	f.node.Advance(25 * time.Hour)
	ctx, stop := context.WithCancel(f.ctx)
	defer stop()
	var sent []int
	err = remind(ctx, f.client, pool, func(order int) error {
		sent = append(sent, order)
		stop()
		return nil
	})
	if !slices.Equal(sent, []int{19}) {
		t.Errorf("the handler has sent %v: %v", sent, err)
	}
}

func TestManualResubmitsFailures(t *testing.T) {
	f := newFixture(t)
	f.createTopic("reminders", client.TopicOptions{MaxEventBytes: 5})
	f.exec("SELECT almanac.publish('reminders', 'too large')")
	f.drain("reminders")
	check(t, f.client.Events.DeleteTopic(f.ctx, "reminders"))
	f.createTopic("reminders", client.TopicOptions{})
	f.exec(example(t, "sql", "outbox_failures"))
	f.drain("reminders")
	f.wantPayloads("reminders", "too large")
	f.await("SELECT error FROM almanac.outbox_failures")
}

const nodeProgram = `
const pool = new (require("pg").Pool)({ connectionString: process.argv[1] });
%s
placeOrder(pool, 1).finally(() => pool.end());
`

const djangoProgram = `
import sys
import django
from django.conf import settings
from django.db import connection, migrations, models

server = {"HOST": "127.0.0.1", "PORT": sys.argv[1], "USER": "owner", "NAME": "postgres"}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **server}})
django.setup()
with connection.schema_editor() as editor:
    migrations.RunSQL(sys.stdin.read()).database_forwards("shop", editor, None, None)

class Order(models.Model):
    state = models.TextField()

    class Meta:
        app_label = "shop"
        db_table = "orders"

%s
place_order(2)
`

func TestManualNodeAndDjango(t *testing.T) {
	python := tier.Program(t, "ALMANAC_OUTBOX_PYTHON", "a Python with Django and psycopg, as in .ci/run outbox")
	f := newFixture(t)
	f.createTopic("reminders", client.TopicOptions{Partitions: 1})
	f.exec("DROP SCHEMA almanac CASCADE")
	program := fmt.Sprintf(djangoProgram, example(t, "python", "place_order"))
	django := exec.CommandContext(f.ctx, python, "-c", program, fmt.Sprint(f.postgres.Port))
	django.Stdin = strings.NewReader(Schema)
	output(t, django)
	f.exec(example(t, "sql", "GRANT"))

	bouncer, err := f.postgres.StartBouncer(f.ctx, "shop")
	check(t, err)
	defer bouncer.Close()
	program = fmt.Sprintf(nodeProgram, example(t, "js", "placeOrder"))
	output(t, exec.CommandContext(f.ctx, "node", "-e", program, bouncer.URL("shop", "postgres")))

	f.await("SELECT id FROM almanac.outbox WHERE due_at > now() + '22 hours' ORDER BY seq", "pay-2", "pay-1")
	f.drain("reminders")
	if n := len(f.events("reminders")); n != 2 {
		t.Errorf("the topic has %d events", n)
	}
}
