#!/bin/bash
# Runs the LinkBench mix of `nomad bench graph` on PostgreSQL, with the same data, proportions and skew.
#
#   benches/linkbench_postgres.sh [VERTICES [DEGREE [CLIENTS [SECONDS]]]]
#
# PGHOST and the other variables of libpq select the server. The script creates the schema `linkbench` and drops it again.
set -euo pipefail
vertices=${1:-100000} degree=${2:-5} clients=${3:-64} seconds=${4:-5}

sql() { psql --no-psqlrc --quiet --tuples-only --no-align --set ON_ERROR_STOP=1 "$@"; }

if [[ $(sql -c 'SHOW fsync') != on || $(sql -c 'SHOW synchronous_commit') == off ]]; then
    echo 'the comparison needs a server with fsync and synchronous_commit' >&2
    exit 2
fi
sql -c 'CREATE SCHEMA linkbench'
directory=$(mktemp -d)
trap 'rm -r "$directory"; sql -c "DROP SCHEMA linkbench CASCADE"' EXIT
export PGOPTIONS='-c search_path=linkbench -c client_min_messages=warning'

# The foreign keys and the second index do what an edge's existence locks and its incoming row do in a graph.
sql <<SQL
CREATE SEQUENCE clock;
CREATE TABLE vertex (id bigint PRIMARY KEY, version bigint, data text);
CREATE TABLE link (
    source bigint REFERENCES vertex ON DELETE CASCADE,
    target bigint REFERENCES vertex ON DELETE CASCADE,
    time bigint DEFAULT nextval('clock'),
    PRIMARY KEY (source, target)
);
CREATE INDEX ON link (source, time);
CREATE INDEX ON link (target, time);
INSERT INTO vertex SELECT id, 0, repeat('x', 64) FROM generate_series(0, $vertices - 1) id;
INSERT INTO link SELECT id, (id * 7919 + slot * 104729) % $vertices
    FROM vertex, generate_series(0, $degree - 1) slot ON CONFLICT DO NOTHING;
ANALYZE vertex, link;
SQL

scripts=()
# operation WEIGHT SLOTS STATEMENT. pgbench has no Zipf exponent below 1; a uniform number to the fifth power
# approximates 0.8.
operation() {
    local file=$directory/${#scripts[@]}.sql
    cat >"$file" <<SCRIPT
\set source int($vertices * pow(random(0, 999999) / 1000000.0, 5)) % $vertices
\set target (:source * 7919 + random(0, $2 - 1) * 104729) % $vertices
\set added $vertices + random(0, $vertices - 1)
$3;
SCRIPT
    scripts+=("--file=$file@$1")
}
put_link='INSERT INTO link VALUES (:source, :target) ON CONFLICT (source, target) DO UPDATE SET time = excluded.time'
put_vertex="repeat('x', 64)) ON CONFLICT (id) DO UPDATE SET version = excluded.version, data = excluded.data"
operation 507 "$degree" 'SELECT * FROM link WHERE source = :source ORDER BY time DESC LIMIT 10000'
operation 90 $((2 * degree)) "$put_link"
operation 80 "$degree" "$put_link"
operation 49 "$degree" 'SELECT count(*) FROM link WHERE source = :source'
operation 30 "$degree" 'DELETE FROM link WHERE source = :source AND target = :target'
operation 5 "$degree" 'SELECT * FROM link WHERE source = :source AND target = :target'
operation 129 "$degree" 'SELECT * FROM vertex WHERE id = :source'
operation 74 "$degree" "INSERT INTO vertex VALUES (:source, :target, $put_vertex"
operation 26 "$degree" "INSERT INTO vertex VALUES (:added, 0, $put_vertex"
operation 10 "$degree" 'DELETE FROM vertex WHERE id = :added'

pgbench --no-vacuum --protocol=prepared --client="$clients" --jobs="$(nproc)" --time="$seconds" "${scripts[@]}" |
    grep -E '^(number of failed|latency average|tps)'
