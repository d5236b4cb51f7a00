package httpapi

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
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
// status of the first error.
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
	for item := range parseAcks(body) {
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
			item.err = fault.Wrap(fault.Invalid, item.err, "line %d is not a valid ack", item.line).
				WithRemedy(`send JSON in UTF-8, like {"id":"…"} or {"id":"…","error":"…","delay_ms":5000}; ` +
					`jq '{id}' turns received events into acks`)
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

// parseAcks returns the acks and nacks in a request body. The body is a sequence of JSON values,
// separated by whitespace. Each value is an object or an array of objects.
//
// If the body has a syntax error, parseAcks parses each line separately, so that only the broken
// lines fail.
func parseAcks(body []byte) iter.Seq[ackItem] {
	return func(yield func(ackItem) bool) {
		pieces := bytes.Lines(body)
		if syntaxError(bytes.TrimPrefix(body, byteOrderMark)) == nil {
			pieces = func(yield func([]byte) bool) { yield(body) }
		}
		line, more := 1, true
		for piece := range pieces {
			piece = bytes.TrimPrefix(piece, byteOrderMark)
			counted := 0
			err := syntaxError(piece)
			if err == nil {
				err = parseValues(piece, func(offset int, value []byte) bool {
					line, counted = line+bytes.Count(piece[counted:offset], []byte("\n")), offset
					s, err := parseSettlement(value)
					more = yield(ackItem{s, line, err})
					return more
				})
			}
			if !more || err != nil && !yield(ackItem{line: line, err: err}) {
				return
			}
			line += bytes.Count(piece[counted:], []byte("\n"))
		}
	}
}

// syntaxError returns nil if text is a sequence of JSON values.
func syntaxError(text []byte) error {
	return parseValues(text, func(int, []byte) bool { return true })
}

// parseValues passes each JSON value in the input, with its offset, to the callback `visit`. The
// elements of a top-level array are passed one by one. Parsing stops when the callback returns
// false.
func parseValues(text []byte, visit func(offset int, value []byte) bool) error {
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text), json.DefaultOptionsV1())
	for {
		kind := decoder.PeekKind()
		opens := kind == jsontext.KindBeginArray && decoder.StackDepth() == 0
		if opens || kind == jsontext.KindEndArray {
			if _, err := decoder.ReadToken(); err != nil {
				return syntaxCause(err)
			}
			continue
		}
		value, err := decoder.ReadValue()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return syntaxCause(err)
		}
		if !visit(int(decoder.InputOffset())-len(value), value) {
			return nil
		}
	}
}

// syntaxCause removes the package's name and the offset from an error of the decoder.
func syntaxCause(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return errors.New("the JSON value is incomplete")
	}
	if syntax, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		return syntax.Err
	}
	return err
}

// parseSettlement parses one ack or nack. A nack differs from an ack only by having the field
// "error" or "delay_ms". Unknown fields are therefore rejected, so that a typo cannot turn a nack
// into an ack.
func parseSettlement(value []byte) (s settlement, err error) {
	decoder := json.NewDecoder(bytes.NewReader(value))
	decoder.DisallowUnknownFields()
	var wrongType *json.UnmarshalTypeError
	switch err = decoder.Decode(&s); {
	case err == nil:
		return s, nil
	case !errors.As(err, &wrongType):
		return s, errors.New(strings.TrimPrefix(err.Error(), "json: "))
	case wrongType.Field == "":
		return s, errors.New("an ack must be a JSON object")
	case strings.EqualFold(wrongType.Field, "delay_ms"):
		return s, errors.New("delay_ms must be an integer")
	case strings.EqualFold(wrongType.Field, "sequence"):
		return s, errors.New("sequence must be an integer of at least 0")
	}
	return s, fmt.Errorf("%s must be a string", wrongType.Field)
}
