"""Imports LSQB's example data, and compares the counts of its nine queries with the published ones."""

import argparse
import sys
from pathlib import Path

import node

PUBLISHED = [8, 3, 6, 8, 3, 8, 11, 2, 4]
MESSAGE = "Comment|Post"
TAGGED_REPLY = f"(tag1:Tag)<-[:hasTag]-(:{MESSAGE})<-[:replyOf]-(comment:Comment)-[:hasTag]->(tag2:Tag)"
INTERESTED_FRIEND = "(a:Person)-[:knows]-(:Person)-[:knows]-(c:Person)-[:hasInterest]->(:Tag)"


def load(graph: node.Node, directory: Path) -> None:
    """The name of a file is a label, or has the form Person_knows_Person."""
    for file in sorted(directory.glob("*.csv"), key=lambda file: "_" in file.stem):
        option = f"--type={file.stem.split('_')[1]}" if "_" in file.stem else f"--label={file.stem}"
        graph.nomad("graph", "import", option, str(file))


def answers(graph: node.Node) -> list[int]:
    def count(pattern: str) -> int:
        return int(graph.query(f"MATCH {pattern} RETURN count(*)")["rows"][0][0])

    homes = " MATCH ".join(f"({person}:Person)-[:isLocatedIn]->(:City)-[:isPartOf]->(home:Country)" for person in "abc")
    message = f"(:Tag)<-[:hasTag]-(m:{MESSAGE})-[:hasCreator]->(:Person)"
    likes, replies = "(m)<-[:likes]-(:Person)", "(m)<-[:replyOf]-(:Comment)"
    return [
        count(
            "(:Country)<-[:isPartOf]-(:City)<-[:isLocatedIn]-(:Person)<-[:hasMember]-(:Forum)-[:containerOf]->(:Post)"
            "<-[:replyOf]-(:Comment)-[:hasTag]->(:Tag)-[:hasType]->(:TagClass)"
        ),
        count("(a:Person)-[:knows]-(:Person)<-[:hasCreator]-(:Post)<-[:replyOf]-(:Comment)-[:hasCreator]->(a)"),
        count(f"{homes} MATCH (a)-[:knows]-(b)-[:knows]-(c)-[:knows]-(a)"),
        count(f"{message}, {likes}, {replies}"),
        count(f"{TAGGED_REPLY} WHERE tag1 <> tag2"),
        count(f"{INTERESTED_FRIEND} WHERE a <> c"),
        count(f"{message} OPTIONAL MATCH {likes} OPTIONAL MATCH {replies}"),
        count(f"{TAGGED_REPLY} WHERE NOT (comment)-[:hasTag]->(tag1) AND tag1 <> tag2"),
        count(f"{INTERESTED_FRIEND} WHERE NOT (a)-[:knows]-(c) AND a <> c"),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nomad", type=Path)
    parser.add_argument("data", type=Path, help="the directory social-network-sfexample-projected-fk")
    arguments = parser.parse_args()
    with node.start(arguments.nomad) as graph:
        load(graph, arguments.data)
        found = answers(graph)
    print(f"found:     {found}\npublished: {PUBLISHED}")
    sys.exit(found != PUBLISHED)


if __name__ == "__main__":
    main()
