package httpapi

import (
	"encoding/binary"

	"google.golang.org/protobuf/proto"
)

// framesType is the media type of a binary stream, which spares the node and the client the
// conversion to JSON. Each protobuf message follows its length in four big-endian bytes.
const framesType = "application/x-protobuf-frames"

const (
	lengthBytes = 4
	// lastFrameBit is set in the length of the frame that ends a server stream. That frame contains
	// the last line of a JSON stream: an error, or endMarker. The bit is free, because protobuf
	// limits a message to 2 GiB.
	lastFrameBit = 1 << 31
)

func marshalFrame(m proto.Message) ([]byte, error) {
	frame, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, lengthBytes), m)
	if err != nil {
		return nil, err
	}
	binary.BigEndian.PutUint32(frame, uint32(len(frame)-lengthBytes))
	return frame, nil
}

func lastFrame(line []byte) []byte {
	length := binary.BigEndian.AppendUint32(nil, lastFrameBit|uint32(len(line)))
	return append(length, line...)
}
