package browser

import (
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// With access control enabled, the dashboard shows no data until the user has logged in.
func TestLogin(t *testing.T) {
	browser := installed(t)
	c := cluster(t)
	ctx := poll.Context(t, time.Minute)
	if _, err := c.Client.Access.CreateUser(ctx,
		&almanacv1.CreateUserRequest{User: &almanacv1.User{Name: "root"}, Password: "secret"}); err != nil {
		t.Fatal(err)
	}
	root := c.NewClient(client.Options{User: "root", Password: "secret"})
	if _, err := root.Access.Set(ctx, true); err != nil {
		t.Fatal(err)
	}
	w := open(t, browser, c.Nodes[0])
	w.goTo("/")
	w.until(`document.querySelector("dialog[open] input[name=password]") !== null`)
	w.do("a wrong password", chromedp.SendKeys("dialog input[name=user]", "root"),
		chromedp.SendKeys("dialog input[name=password]", "guess\r"))
	w.shows("dialog .fail", "with this password")
	w.picture("login")
	// Logins are rate-limited after a failure, so resubmit the form until the dialog closes.
	w.until(`(box => {
		if (!box) return true;
		box.querySelector("input[name=password]").value = "secret";
		box.querySelector("form").requestSubmit();
		return false;
	})(document.querySelector("dialog"))`)
	w.shows("#up", "3 of 3 up")
}
