package httpapi

import (
	"bytes"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// settlement is the JSON form of the update of one delivery. Without an action, it is a nack if
// Error or DelayMS is set, and an ack otherwise.
type settlement struct {
	ID       string  `json:"id"`
	Action   *string `json:"action"`
	Error    *string `json:"error"`
	DelayMS  *int64  `json:"delay_ms"`
	Sequence uint64  `json:"sequence"`
}

func (s *settlement) update() *almanacv1.DeliveryUpdate {
	u := &almanacv1.DeliveryUpdate{Id: s.ID, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK, Sequence: s.Sequence}
	if s.Error != nil {
		u.Action, u.Error = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, *s.Error
	}
	if s.DelayMS != nil {
		u.Action, u.DurationMs = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, *s.DelayMS
	}
	if s.Action != nil {
		name := "DELIVERY_ACTION_" + strings.ToUpper(*s.Action)
		u.Action = almanacv1.DeliveryAction(almanacv1.DeliveryAction_value[name])
	}
	return u
}

// ackItem is one value in the body of an ack request.
type ackItem struct {
	settlement
	line int   // the line on which the value starts
	err  error // set if the JSON value is not a valid ack or nack
}

// ackResult is the response line for an ack or nack that succeeded.
type ackResult struct {
	Line    int    `json:"line"`
	ID      string `json:"id"`
	Outcome string `json:"outcome"`
}

// ackItemBytes is the approximate memory needed for one ack or nack and its response line.
const ackItemBytes = 512

// settle serves a request with a list of acks and nacks, and responds with one line per item. An
// item that fails does not affect the other items. If all items fail, the response has the HTTP
// status of the first error. A syntax error fails the whole request, because it hides where the
// later items start.
func (x *exchange) settle(topic, group string) error {
	if err := x.allow(http.MethodPost); err != nil {
		return err
	}
	if err := x.parameters(nil); err != nil {
		return err
	}
	body, err := x.body()
	if err != nil {
		return err
	}
	// The decoder copies each value twice, and one value can fill the body.
	if err := x.memory.Hold(2 * len(body)); err != nil {
		return err
	}
	q := &almanacv1.UpdateDeliveriesRequest{Topic: topic, Group: group}
	var items []ackItem
	for item, err := range parseAcks(body) {
		if err != nil {
			return invalidAck(item.line, err)
		}
		if err := x.memory.Hold(ackItemBytes); err != nil {
			return err
		}
		items = append(items, item)
		if item.err == nil {
			q.Updates = append(q.Updates, item.update())
		}
	}
	reply, err := x.call(almanacv1.Events_UpdateDeliveries_FullMethodName, q)
	if err != nil {
		return err
	}
	results := reply.(*almanacv1.UpdateDeliveriesResponse).GetResults()
	var lines bytes.Buffer
	status := http.StatusOK
	for i, item := range items {
		var result *almanacv1.Settled
		if item.err != nil {
			item.err = invalidAck(item.line, item.err)
		} else if result, results = results[0], results[1:]; result.GetError() != nil {
			item.err = statusOf(result.GetError())
		}
		if item.err != nil {
			failure, code := x.errorLine(item.err)
			fmt.Fprintf(&lines, `{"line":%d,%s`, item.line, failure[1:])
			if i == 0 {
				status = code
			}
			continue
		}
		outcome := strings.ToLower(strings.TrimPrefix(result.GetOutcome().String(), "ACK_OUTCOME_"))
		line, err := apimsg.JSONLine(ackResult{item.line, item.ID, outcome})
		if err != nil {
			return err
		}
		lines.Write(line)
		status = http.StatusOK
	}
	x.respond(linesType, status, lines.Bytes())
	return nil
}

// invalidAck shortens the decoder's error, which can quote a name that is as large as the request.
func invalidAck(line int, cause error) error {
	return fault.New(fault.Invalid, "line %d is not a valid ack: %.200s", line, cause.Error()).
		WithRemedy(`send JSON like {"id":"…"} or {"id":"…","error":"…","delay_ms":5000}; ` +
			`jq '{id}' turns received events into acks; ` + plainUTF8)
}

// parseAcks returns the acks and nacks in a request body. The body is a sequence of JSON values,
// separated by whitespace. Each value is an object or an array of objects. A syntax error ends the
// sequence, and comes with the line on which the broken value starts.
func parseAcks(body []byte) iter.Seq2[ackItem, error] {
	return func(yield func(ackItem, error) bool) {
		// A repeated name fails only its own item, in parseSettlement.
		decoder := jsontext.NewDecoder(bytes.NewBuffer(body), ackOptions, jsontext.AllowDuplicateNames(true))
		line := 1
		counted := 0
		for {
			value, start, err := nextAck(decoder, body)
			if errors.Is(err, io.EOF) {
				return
			}
			line += bytes.Count(body[counted:start], []byte("\n"))
			counted = start
			item := ackItem{line: line}
			if err != nil {
				yield(item, err)
				return
			}
			item.settlement, item.err = parseSettlement(value)
			if !yield(item, nil) {
				return
			}
		}
	}
}

// nextAck returns the decoder's next value, and its offset in the body. It enters and leaves
// top-level arrays.
func nextAck(decoder *jsontext.Decoder, body []byte) (value []byte, start int, err error) {
	for {
		start = len(body) - len(bytes.TrimLeft(body[decoder.InputOffset():], ", \t\r\n"))
		kind := decoder.PeekKind()
		opens := kind == jsontext.KindBeginArray && decoder.StackDepth() == 0
		if !opens && kind != jsontext.KindEndArray {
			value, err = decoder.ReadValue()
			return value, start, err
		}
		if _, err := decoder.ReadToken(); err != nil {
			return nil, start, err
		}
	}
}

// ackOptions reject unknown fields, so that a typo in "error" or "delay_ms" cannot turn a nack into
// an ack. They accept invalid UTF-8, because the text of an error is often a program's truncated
// output, and the nack matters more than that text.
var ackOptions = json.JoinOptions(
	json.RejectUnknownMembers(true), json.MatchCaseInsensitiveNames(true), jsontext.AllowInvalidUTF8(true))

// parseSettlement parses one ack or nack.
func parseSettlement(value []byte) (s settlement, err error) {
	err = json.Unmarshal(value, &s, ackOptions)
	return s, err
}
