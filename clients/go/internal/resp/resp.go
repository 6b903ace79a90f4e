// Package resp encodes commands and decodes replies in RESP2. go-redis does not export its own codec.
package resp

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"strconv"
)

// maxLength keeps a server that speaks another protocol from causing a huge allocation.
const maxLength = 512 << 20

// Error is the text of an error reply.
type Error string

// Append appends the encoded command to data.
func Append(data []byte, command []string) []byte {
	data = appendHeader(data, '*', len(command))
	for _, argument := range command {
		data = appendHeader(data, '$', len(argument))
		data = append(append(data, argument...), '\r', '\n')
	}
	return data
}

func appendHeader(data []byte, kind byte, length int) []byte {
	return append(strconv.AppendInt(append(data, kind), int64(length), 10), '\r', '\n')
}

// Read returns the next reply: nil, an int64, a string, an [Error], or a []any of these.
func Read(input *bufio.Reader) (any, error) {
	line, err := input.ReadBytes('\n')
	if err != nil {
		return nil, err
	}
	text := string(bytes.TrimSuffix(line[1:], []byte("\r\n")))
	switch line[0] {
	case '+':
		return text, nil
	case '-':
		return Error(text), nil
	case ':':
		return strconv.ParseInt(text, 10, 64)
	case '$', '*':
		length, err := strconv.Atoi(text)
		switch {
		case err != nil || length < -1 || length > maxLength:
			return nil, fmt.Errorf("a reply has the length %.20q", text)
		case length == -1:
			return nil, nil
		case line[0] == '$':
			return readString(input, length)
		}
		return readArray(input, length)
	}
	return nil, fmt.Errorf("a reply starts with %.20q, which is not RESP2", line)
}

func readString(input *bufio.Reader, length int) (any, error) {
	data := make([]byte, length+len("\r\n"))
	if _, err := io.ReadFull(input, data); err != nil {
		return nil, err
	}
	return string(data[:length]), nil
}

func readArray(input *bufio.Reader, length int) (any, error) {
	items := []any{}
	for range length {
		item, err := Read(input)
		if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
	return items, nil
}

// Map is a reply with named fields. A field that is missing or nil reads as the zero value.
type Map map[any]any

// ToMap converts a map of RESP2, which is a flat array, or one of RESP3 as go-redis returns it.
func ToMap(reply any) Map {
	if fields, ok := reply.(map[any]any); ok {
		return fields
	}
	flat, _ := reply.([]any)
	fields := make(Map, len(flat)/2)
	for at := 0; at+1 < len(flat); at += 2 {
		if name, ok := flat[at].(string); ok {
			fields[name] = flat[at+1]
		}
	}
	return fields
}

// ToMaps converts an array of maps.
func ToMaps(reply any) []Map {
	entries, _ := reply.([]any)
	maps := make([]Map, len(entries))
	for at, entry := range entries {
		maps[at] = ToMap(entry)
	}
	return maps
}

// Text returns a field that is a string.
func (m Map) Text(name string) string {
	text, _ := m[name].(string)
	return text
}

// Int returns a field that is an integer.
func (m Map) Int(name string) int64 {
	number, _ := m[name].(int64)
	return number
}
