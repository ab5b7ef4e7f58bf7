package nodenomad

import (
	"encoding/json"
	"testing"
)

func TestScanKeepsIntegersExactAndNothingOfAnEarlierRow(t *testing.T) {
	var city string
	var n any
	var edge Edge
	scan := func(text string) {
		row := QueryRow{Columns: make([]string, 3)}
		succeeds(t, json.Unmarshal([]byte(text), &row.Values))
		succeeds(t, row.Scan(&city, &n, &edge))
	}
	scan(`["Oslo", 9007199254740993, {"rank": 2, "properties": {"a": [-9007199254740993, 18446744073709551615, 1.5, null, 99999999999999.99, 19.90, 0.10000000000000001, 0]}}]`)
	numbers := []any{int64(-9007199254740993), json.Number("18446744073709551615"), 1.5, nil, json.Number("99999999999999.99"), 19.9, 0.1, 0.0}
	equal(t, []any{city, n, edge}, []any{"Oslo", int64(9007199254740993), Edge{EdgeID{Rank: 2}, map[string]any{"a": numbers}}})
	scan(`[null, 1, {"properties": {"b": 2}}]`)
	equal(t, []any{city, n, edge}, []any{"", 1.0, Edge{Properties: map[string]any{"b": 2.0}}})
	equal(t, decodeColumn([]byte("1"), n) != nil, true)
}
