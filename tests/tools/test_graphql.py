"""Reads a graph with `gql`, a stock GraphQL client, which validates each query against the introspected types."""

import json
from collections.abc import Iterator

import pytest
from gql import Client, GraphQLRequest
from gql.client import SyncClientSession
from gql.transport.exceptions import TransportQueryError
from gql.transport.requests import RequestsHTTPTransport
from graphql import GraphQLError, validate_schema

import manual
from cluster import Cluster

FRIENDS = [f"p{n:02}" for n in range(45)]


def connect(cluster: Cluster, schema: str) -> Client:
    transport = RequestsHTTPTransport(f"http://{cluster.address}/v1/graphql?schema={schema}")
    return Client(transport=transport, fetch_schema_from_transport=True)


@pytest.fixture(scope="module", autouse=True)
def data(cluster: Cluster) -> Iterator[None]:
    """Applies the schemas of the manual, and writes a row and a graph in which Alice knows all others."""
    for text in manual.code_blocks(manual.ROOT / "docs/schemas.md", "json"):
        cluster.http.request("PUT", f"/v1/schemas/{json.loads(text)['title']}", text.encode()).json()
    cluster.command("kv", "put", "/person/1", '{"email": "ada@example.com", "age": 36}')
    lines: list[dict[str, object]] = [{"id": "alice", "label": "person", "name": "Alice"}]
    for n, friend in enumerate(FRIENDS):
        lines.append({"id": friend, "label": "person", "name": friend.upper()})
        lines.append({"from": "alice", "type": "knows", "to": friend, "since": n})
    cluster.http.request("POST", "/v1/graph/batch?graph=/social/", "\n".join(map(json.dumps, lines)).encode()).json()
    with pytest.MonkeyPatch.context() as patch:
        # The developer's proxy settings must not redirect the client.
        patch.setenv("no_proxy", "127.0.0.1")
        yield


@pytest.fixture
def social(cluster: Cluster) -> Iterator[SyncClientSession]:
    with connect(cluster, "social") as session:
        yield session


def test_the_generated_types_are_valid(cluster: Cluster) -> None:
    odd = {name: {"type": "string"} for name in ["first name", "first_name", "__typename", "1st", "größe", "in"]}
    kinds = {"query": {"properties": odd}, "a-b": {}, "a b": {}}
    schema = {"title": "odd", "x-prefix": "/odd/", "x-graph": {"vertices": kinds, "edges": kinds}}
    cluster.http.request("PUT", "/v1/schemas/odd", json.dumps(schema).encode()).json()
    for name in ("social", "person", "odd"):
        client = connect(cluster, name)
        with client:
            assert client.schema is not None
            assert not validate_schema(client.schema)


def test_the_client_pages_through_the_edges_of_a_vertex(social: SyncClientSession) -> None:
    query = """
        query Friends($after: String) {
            person(id: "alice") { knows(after: $after) { nodes { ...Named } pageInfo { hasNextPage endCursor } } }
        }
        fragment Named on Vertex { id ... on Person { name } }
    """
    found, after = [], None
    for has_next in (True, True, False):
        page = social.execute(GraphQLRequest(query, variable_values={"after": after}))["person"]["knows"]
        assert page["pageInfo"]["hasNextPage"] is has_next
        found += page["nodes"]
        after = page["pageInfo"]["endCursor"]
    assert found == [{"id": friend, "name": friend.upper()} for friend in reversed(FRIENDS)]


def test_the_client_understands_errors(social: SyncClientSession) -> None:
    with pytest.raises(GraphQLError, match="Cannot query field 'age'"):
        social.execute(GraphQLRequest('{ person(id: "alice") { age } }'))
    with pytest.raises(TransportQueryError, match="cost"):
        social.execute(GraphQLRequest("{ allPerson(first: 999) { nodes { knows(first: 999) { nodes { id } } } } }"))


def test_the_examples_of_the_manual_run(cluster: Cluster, social: SyncClientSession) -> None:
    graph, rows = manual.code_blocks(manual.HTTP_REFERENCE, "graphql")
    (alice,) = social.execute(GraphQLRequest(graph, variable_values={"name": "Alice"}))["allPerson"]["nodes"]
    assert alice["knows"]["edges"][0] == {"properties": {"since": 44}, "node": {"name": "P44"}}
    assert alice["knowsIn"] == {"totalCount": 0}
    assert connect(cluster, "person").execute(GraphQLRequest(rows)) == {
        "row": {"email": "ada@example.com", "age": 36},
        "rows": {"nodes": [{"key": "/person/1", "email": "ada@example.com"}]},
    }
