package shop

import (
	"context"
	"errors"
	"fmt"

	"github.com/almanacdb/almanac/client"
)

// Rent is a workflow that takes a deposit, and then does what its argument says. After a cancel, it
// writes its refund to the key "refunded".
var Rent = client.NewWorkflow[string, string](queue, "rent", client.TaskOptions{})

// Rent is the function of the workflow Rent.
func (w Worker) Rent(flow *client.Flow, action string) (string, error) {
	deposited, err := client.RunStep(flow, "deposit", func(context.Context) (string, error) { return w.Version, nil })
	if err != nil {
		return "", err
	}
	if action == "restart" {
		return Rent.Restart(flow, "receive")
	}
	versions := deposited + "-" + w.Version
	outcome, err := w.act(flow, action)
	if errors.Is(err, client.ErrCancelled) {
		_, refundErr := client.RunTx(flow, "refund", func(_ context.Context, tx *client.Tx) (any, error) {
			return nil, tx.Put([]byte("refunded"), []byte(versions))
		}, client.NotCancellable())
		if refundErr != nil {
			return "", refundErr
		}
	}
	return outcome + ":" + versions, err
}

func (w Worker) act(flow *client.Flow, action string) (string, error) {
	switch action {
	case "sleep":
		return "slept", flow.Sleep("period", Nap)
	case "receive":
		signal, _, err := client.Receive[string](flow, 0, "return")
		return signal.Value, err
	case "receive twice":
		first, err := w.act(flow, "receive")
		if err != nil {
			return "", err
		}
		second, err := w.act(flow, "receive")
		return first + "+" + second, err
	case "fail":
		return w.inspect(flow)
	case "clean and fail":
		cleaned, err := client.RunStep(flow, "clean", func(context.Context) (string, error) { return w.Version, nil })
		if err != nil {
			return "", err
		}
		outcome, err := w.inspect(flow)
		return "cleaned:" + cleaned + " " + outcome, err
	}
	return "", fmt.Errorf("unknown action %q", action)
}

func (w Worker) inspect(flow *client.Flow) (string, error) {
	return client.RunStep(flow, "inspect", func(context.Context) (string, error) {
		if w.Version == "old" {
			return "", errors.New("the old version has a bug")
		}
		return "inspected", nil
	}, client.StepAttempts(1))
}
