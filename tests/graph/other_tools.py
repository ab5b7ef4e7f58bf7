"""Imports the files that NetworkX and igraph write, and lets both read the exported GraphML."""

import argparse
import json
import math
import subprocess
import tempfile
import warnings
from pathlib import Path
from typing import Any

import igraph
import networkx as nx

import node
from launcher import TIMEOUT

Properties = dict[str, Any]


class Imported:
    """A new graph with the content of one file."""

    def __init__(self, server: node.Node, file: Path, *options: str) -> None:
        graph = f"--graph=/{file.name}/"
        server.nomad("graph", "create", graph)
        command = [*server.cluster.client_line(), "--quiet", "graph", "import", graph, *options, str(file)]
        done = subprocess.run(
            command, env=server.cluster.environment, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
        assert done.returncode == 0, f"{file.name}: {done.stderr}"
        self.warnings = done.stderr
        self.records = [json.loads(line) for line in server.nomad("graph", "export", graph).splitlines()]
        self.vertices = {record["id"]: record["properties"] for record in self.records if "id" in record}
        self.labels = {record["id"]: record.get("label") for record in self.records if "id" in record}
        self.edges = [(it["from"], it["type"], it["to"], it["properties"]) for it in self.records if "from" in it]
        self.graphml = file.with_name(f"{file.name}.export")
        self.graphml.write_text(server.nomad("graph", "export", graph, "--format=graphml"), encoding="utf-8")

    def check_readers(self) -> None:
        """Both libraries read every vertex, edge and property of the export."""
        vertices = {name: present({"labelV": self.labels[name], **data}) for name, data in self.vertices.items()}
        edges = [(start, end, present({"labelE": kind, **data})) for start, kind, end, data in self.edges]
        with warnings.catch_warnings(action="error"):
            first = nx.read_graphml(self.graphml)
            second = igraph.Graph.Read_GraphML(str(self.graphml))
        equal({name: present(data) for name, data in first.nodes(data=True)}, vertices)
        same_items([(start, end, present(data)) for start, end, data in first.edges(data=True)], edges)
        ids = second.vs["id"]
        equal({vertex["id"]: present({**vertex.attributes(), "id": None}) for vertex in second.vs}, vertices)
        same_items([(ids[edge.source], ids[edge.target], present(edge.attributes())) for edge in second.es], edges)


def present(data: Properties) -> Properties:
    """igraph fills a missing property with NaN, false or empty text. GraphML has lists only as JSON text."""
    return {
        name: json.dumps(value, separators=(",", ":")) if isinstance(value, list) else value
        for name, value in data.items()
        if value and not (isinstance(value, float) and math.isnan(value))
    }


def equal(found: Any, expected: Any) -> None:
    assert found == expected, f"\nfound:    {found}\nexpected: {expected}"


def same_items(found: list[Any], expected: list[Any]) -> None:
    equal(len(found), len(expected))
    for item in expected:
        assert found.count(item) == expected.count(item), f"\n{item} in\n{found}"


def networkx_graphml(server: node.Node, directory: Path) -> None:
    graph = nx.MultiDiGraph()
    graph.add_node("ann", label="person", name='Zoë <"&">', age=30, score=1e-05, active=True)
    graph.add_node("bob", label="person", name="", age=2.5, score=math.nan)
    graph.add_edge("ann", "bob", type="paid", age=10)
    graph.add_edge("ann", "bob", type="paid", age=20)
    nx.write_graphml(graph, directory / "parallel.graphml")
    both = Imported(server, directory / "parallel.graphml", "--parallel")
    equal(both.warnings, "")
    equal(both.labels, {"ann": "person", "bob": "person"})
    equal(
        both.vertices,
        {"ann": {"name": 'Zoë <"&">', "age": 30, "score": 1e-05, "active": True}, "bob": {"name": "", "age": 2.5}},
    )
    same_items(both.edges, [("ann", "paid", "bob", {"age": amount}) for amount in (10, 20)])
    both.check_readers()


def networkx_undirected(server: node.Node, directory: Path) -> None:
    graph = nx.karate_club_graph()
    edges = [(str(start), "knows", str(end), data) for start, end, data in graph.edges(data=True)]
    nx.write_graphml(graph, directory / "karate.graphml")
    (directory / "karate.json").write_text(json.dumps(nx.node_link_data(graph)))
    for name in ["karate.graphml", "karate.json"]:
        imported = Imported(server, directory / name, "--type=knows")
        assert "undirected" in imported.warnings, imported.warnings
        equal(imported.vertices, {str(name): data for name, data in graph.nodes(data=True)})
        same_items(imported.edges, edges)
        imported.check_readers()
    nx.write_edgelist(graph, directory / "dictionaries.txt")
    nx.write_weighted_edgelist(graph, directory / "weights.txt")
    for name in ["dictionaries.txt", "weights.txt"]:
        same_items(Imported(server, directory / name, "--type=knows", "--create-vertices").edges, edges)


def networkx_dictionaries(server: node.Node, directory: Path) -> None:
    data = {"note": 'it\'s "{a}"\n\\ \x7f é', "ok": False, "path": [1, 2.5], "small": 1e-05}
    nx.write_edgelist(nx.DiGraph([("a", "b", {**data, "none": None, "nan": math.nan})]), directory / "values.txt")
    imported = Imported(server, directory / "values.txt", "--type=t", "--create-vertices")
    equal(imported.edges, [("a", "t", "b", data)])
    imported.check_readers()


def igraph_files(server: node.Node, directory: Path) -> None:
    graph = igraph.Graph([(0, 1), (1, 2)], directed=True)
    graph.vs["id"] = graph.vs["name"] = ["ann", "bob", "cy"]
    graph.vs["age"] = [30, math.nan, 2.5]
    graph.es["weight"] = [0.5, 2]
    graph.write_graphml(str(directory / "igraph.graphml"))
    imported = Imported(server, directory / "igraph.graphml", "--type=t", "--map=id=login", "--map=name=:IGNORE")
    equal(imported.warnings, "")
    equal(
        imported.vertices,
        {"n0": {"login": "ann", "age": 30}, "n1": {"login": "bob"}, "n2": {"login": "cy", "age": 2.5}},
    )
    equal(imported.edges, [("n0", "t", "n1", {"weight": 0.5}), ("n1", "t", "n2", {"weight": 2})])
    imported.check_readers()

    # igraph keeps the IDs of a document that it has read in the attribute `id`.
    igraph.Graph.Read_GraphML(str(imported.graphml)).write_graphml(str(directory / "again.graphml"))
    equal(Imported(server, directory / "again.graphml").records, imported.records)

    graph.write_edgelist(str(directory / "igraph.txt"))
    numbered = Imported(server, directory / "igraph.txt", "--type=t", "--create-vertices")
    equal(numbered.edges, [("0", "t", "1", {}), ("1", "t", "2", {})])
    graph.write_ncol(str(directory / "igraph.ncol"))
    named = Imported(server, directory / "igraph.ncol", "--type=t", "--create-vertices")
    equal(named.edges, [("ann", "t", "bob", {"weight": 0.5}), ("bob", "t", "cy", {"weight": 2})])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nomad", type=Path)
    with node.start(parser.parse_args().nomad) as server, tempfile.TemporaryDirectory() as directory:
        for check in [networkx_graphml, networkx_undirected, networkx_dictionaries, igraph_files]:
            check(server, Path(directory))
            print(f"passed: {check.__name__}")


if __name__ == "__main__":
    main()
