// Decoding of a query's columns. Unlike json.Unmarshal, it keeps nothing of an earlier row, and rounds no integer.

package nodenomad

import (
	"bytes"
	"encoding/json"
	"reflect"
	"strconv"
	"strings"
)

func decodeColumn(column json.RawMessage, destination any) error {
	target := reflect.ValueOf(destination)
	if target.Kind() != reflect.Pointer || target.IsNil() {
		return &json.InvalidUnmarshalError{Type: reflect.TypeOf(destination)}
	}
	// A type that decodes itself may hold its own settings.
	if _, custom := destination.(json.Unmarshaler); !custom || string(column) == "null" {
		target.Elem().SetZero()
	}
	decoder := json.NewDecoder(bytes.NewReader(column))
	decoder.UseNumber()
	if err := decoder.Decode(destination); err != nil {
		return err
	}
	convertNumbers(target.Elem())
	return nil
}

// convertNumbers replaces each json.Number that the decoder has stored in an interface.
func convertNumbers(v reflect.Value) {
	if v.CanAddr() && v.Addr().Type().Implements(reflect.TypeFor[json.Unmarshaler]()) {
		return
	}
	switch v.Kind() {
	case reflect.Interface:
		if !v.CanSet() {
			return
		}
		if number, ok := v.Interface().(json.Number); ok {
			v.Set(reflect.ValueOf(exactNumber(number)))
		} else {
			convertNumbers(v.Elem())
		}
	case reflect.Pointer:
		convertNumbers(v.Elem())
	case reflect.Struct:
		for i := range v.NumField() {
			convertNumbers(v.Field(i))
		}
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			convertNumbers(v.Index(i))
		}
	case reflect.Map:
		element := reflect.New(v.Type().Elem()).Elem()
		for entries := v.MapRange(); entries.Next(); {
			element.SetIterValue(entries)
			convertNumbers(element)
			v.SetMapIndex(entries.Key(), element)
		}
	}
}

func exactNumber(number json.Number) any {
	const exactMax = 1 << 53
	if !strings.ContainsAny(string(number), ".eE") {
		if integer, err := number.Int64(); err != nil {
			return number
		} else if integer < -exactMax || integer > exactMax {
			return integer
		}
	}
	float, err := number.Float64()
	digits := significantDigits(string(number))
	for _, precision := range []int{-1, len(digits) - 1} {
		if err == nil && digits == significantDigits(strconv.FormatFloat(float, 'e', precision, 64)) {
			return float
		}
	}
	return number
}

// significantDigits drops the sign, the point, the exponent and the outer zeros of a number.
func significantDigits(number string) string {
	mantissa, _, _ := strings.Cut(strings.ToLower(number), "e")
	return strings.Trim(strings.Replace(mantissa, ".", "", 1), "-0")
}
