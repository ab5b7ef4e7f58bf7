mod other_tools;

use std::cell::RefCell;

use serde_json::json;

use super::graphml_writer::GraphmlWriter;
use super::property::PropertyTypes;
use super::reader::Reader;
use super::record::ReadOptions;
use super::writer::{FileFormat, Writer};
use crate::input::cells::{Dialect, Splitter};
use crate::output::failure::Failure;
use nodenomad_graph::{Edge, Element, Vertex};

const FORMULAS: [&str; 12] = [
    "=1+1",
    "+1",
    "-A1",
    "@SUM(A1)",
    "\t=1",
    " =1",
    "'=1",
    "=HYPERLINK(\"x\",\"y\")",
    "a;=1",
    "a;\"=1\"",
    "a\t'@b",
    "a\r\n\r\n-1;+2",
];

/// Returns the records and the warnings.
async fn read_with(input: &[u8], options: &ReadOptions) -> Result<(Vec<Element>, Vec<String>), String> {
    let describe = |failure: Failure| format!("{}: {:?}; {}", failure.error, failure.because, failure.hint);
    let warnings = RefCell::new(Vec::new());
    let warn = |text: &str| warnings.borrow_mut().push(text.to_owned());
    let mut reader = Reader::open(&|| Ok(input), options, &warn).await.map_err(describe)?;
    let mut elements = Vec::new();
    while let Some(element) = reader.next().await.map_err(describe)? {
        elements.push(element);
    }
    Ok((elements, warnings.take()))
}

async fn read(input: &[u8]) -> Result<Vec<Element>, String> {
    Ok(read_with(input, &ReadOptions::default()).await?.0)
}

fn write(format: FileFormat, elements: &[Element]) -> String {
    let mut types = PropertyTypes::default();
    elements.iter().for_each(|element| types.add(element).unwrap());
    let writer = Writer::new(format, types);
    let body: String = elements.iter().map(|element| writer.element(element).unwrap()).collect();
    writer.header().unwrap() + &body + writer.footer()
}

fn with_formulas() -> Vec<Element> {
    let name = |text: &str| text.replace(['\r', '\n'], " ");
    let vertices =
        FORMULAS.map(|text| Element::Vertex(Vertex::new(text).labeled(text).with(&name(text), text)));
    let edges = FORMULAS.map(|text| Element::Edge(Edge::new(text, text, text).with("note", text)));
    [vertices, edges].concat()
}

#[tokio::test]
async fn every_format_round_trips() {
    let texts = [
        "007",
        "true",
        "1.5",
        " padded ",
        "a,b;\"c\"",
        "line\r\nbreak",
        "<&>]]>",
        "上",
        "'",
        "\u{feff}x",
        "a;'b",
    ];
    let mut elements = with_formulas();
    elements.extend(texts.map(|text| Element::Vertex(Vertex::new(text).with("text", text))));
    elements.push(Element::Vertex(Vertex::new("Total").with("amount", 5)));
    elements
        .push(Element::Vertex(Vertex::new("a").with("amount", 2.0).with("labels", ":A:B").with("blank", "")));
    elements
        .push(Element::Vertex(Vertex::new("b").labeled("A;B").with("labelV", "x").with("out:date", true)));
    elements.push(Element::Edge(
        Edge::new("a", "Undirected", "b").with("labelE", "x").with("amount", json!([1])),
    ));
    let mixed = json!(["", " ", "\u{1}", "\u{ffff}", "x", -1, 2.0, 0.1 + 0.2, i64::MAX, false, [1, null], {"a": "b"}]);
    for (n, value) in mixed.as_array().unwrap().iter().enumerate() {
        let mut edge =
            Edge::new("a", "t", "b").with("mixed", value.clone()).with("type", -0.5).with("label", "x");
        (edge.id.rank, edge.expires_at_ms) = (n as u64, Some(1_800_000_000_000));
        elements.push(Element::Edge(edge.with("a:long", n).with(":ID", true)));
    }
    for format in [FileFormat::Jsonl, FileFormat::Csv, FileFormat::Graphml] {
        let text = write(format, &elements);
        assert_eq!(read(text.as_bytes()).await.unwrap(), elements, "{text}");
    }
}

#[test]
fn a_header_that_cannot_be_imported_is_not_exported() {
    let mut types = PropertyTypes::default();
    types.add(&Element::Vertex(Vertex::new("a").with("two\nlines", 1))).unwrap();
    assert!(Writer::new(FileFormat::Csv, types).header().is_err());
}

#[test]
fn graphml_has_one_key_per_name_for_nodes_and_one_for_edges() {
    let elements = [
        Element::Vertex(Vertex::new("a").with("n", 1).with("note", "x")),
        Element::Vertex(Vertex::new("b").with("n", 2.5).with("note", "")),
        Element::Vertex(Vertex::new("c").with("note", 7)),
        Element::Edge(Edge::new("a", "t", "b").with("n", true)),
    ];
    let text = write(FileFormat::Graphml, &elements);
    assert_eq!(text.matches("<key ").count(), 5, "{text}");
    for part in [
        r#"<key id="d0" for="node" attr.name="n" attr.type="double" nomad:json="true"/>"#,
        r#"<key id="d1" for="node" attr.name="note" attr.type="string"/>"#,
        r#"<key id="d2" for="edge" attr.name="n" attr.type="boolean"/>"#,
        r#"<data key="d0">1</data><data key="d1">x</data>"#,
        r#"<data key="d0">2.5</data><data key="d1"></data>"#,
        r#"<data key="d1" nomad:json="true">7</data>"#,
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert!(GraphmlWriter::check(&elements[3]).is_ok());
    assert!(GraphmlWriter::check(&Element::Vertex(Vertex::new("a\u{1}"))).is_err());
}

#[test]
fn no_exported_cell_is_a_formula() {
    let text = write(FileFormat::Csv, &with_formulas());
    let mut splitter = Splitter::new(Dialect { delimiter: b',', has_quotes: true, is_padded: false });
    let rows = text.lines().filter_map(|line| splitter.push(line.as_bytes(), b"\n").unwrap());
    let cells: Vec<_> = rows.flatten().collect();
    assert!(cells.len() > 100);
    for cell in cells {
        assert!(!matches!(cell.text.trim_ascii_start(), [b'=' | b'+' | b'-' | b'@', ..]), "{cell:?}");
    }
    // A spreadsheet that expects another delimiter ignores the quotes.
    for cell in text.split([';', '\t', '\n', '\r']) {
        assert!(!cell.trim_start_matches([' ', '"']).starts_with(['=', '+', '-', '@']), "{cell:?}");
    }
}

#[tokio::test]
async fn tables_are_read_as_spreadsheets_save_them() {
    let alice =
        Vertex::new("1").with("name", "Zoë").with("age", 30).with("zip", "01234").with("active", true);
    let plain = "id,name,age,zip,active\n1,Zoë,30,01234,true\n";
    let utf16 = format!("\u{feff}{}", plain.replace(',', "\t").replace('\n', "\r\n"));
    for input in [
        plain.as_bytes().to_vec(),
        format!("# export\n[\"People\"]\n<none>\n{plain}").into(),
        utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        "\u{feff}sep=;\r\nPeople;;\r\n;;\r\nID;name;age;zip;active;\r\n1;Zoë;30;01234;TRUE;\r\n;;;;;\r\n"
            .into(),
        "\"id\", \"name\", \"age\", \"zip\", \"active\"\r\"1\", \"Zoë\", \"30\", \"01234\", \"true\"".into(),
    ] {
        assert_eq!(read(&input).await.unwrap(), [Element::Vertex(alice.clone())], "{}", input.escape_ascii());
    }
    let not_totals = b"id,label,n\nTotal,company,1\nsum,,2\n\"Total\",,3\nSum,,\n";
    assert_eq!(read(not_totals).await.unwrap().len(), 4);
    let neo4j = b":START_ID(Person);:END_ID(City);:TYPE;weight:double\n1;2;in;0,5\n";
    assert_eq!(
        read(neo4j).await.unwrap(),
        [Element::Edge(Edge::new("Person/1", "in", "City/2").with("weight", 0.5))]
    );
}

#[tokio::test]
async fn graphml_of_other_programs_is_read() {
    let text = r#"<?xml version="1.0"?><!-- two
        lines --><graphml><key id="w" for="edge" attr.name="weight" attr.type="double"><default>1</default></key>
        <key id="l" attr.name="label"/><key id="g" yfiles.type="nodegraphics"/>
        <graph edgedefault="undirected"><node
          id="a&amp;b"><data key="g"><y:Shape>box</y:Shape></data></node>
        <edge source="a&amp;b" target="c"><data key="l"><![CDATA[<t>]]></data></edge></graph></graphml>"#;
    let edge = Edge::new("a&b", "<t>", "c").with("weight", 1.0);
    assert_eq!(
        read(text.as_bytes()).await.unwrap(),
        [Element::Vertex(Vertex::new("a&b")), Element::Edge(edge)]
    );
}

#[tokio::test]
async fn malformed_files_are_rejected_with_the_cause() {
    for (input, cause) in [
        ("a,b\n1,2\n", "not JSON, GraphML or a table"),
        ("\nPK\x03\x04", "line 2: the input is not JSON"),
        ("id,name\n1,Smith, John\n", "the table has 2 columns"),
        ("id,name\nTotal\n", "the table has 2 columns"),
        ("id,name,age,score\n1,Ann,30,1.5\nTotal,,30,1.5\n", "only `Total` and numbers"),
        ("id;n\n1;2\nSumme:;1.234,5\n", "only `Summe:` and numbers"),
        ("id,zip\n1,01067\n2,50667\n", "--map zip=zip:string"),
        ("id,title\n1,Emma\n2,true\n", "`true` has another type"),
        (",id\nFiat,1\n", "column 1 has data but no name"),
        ("id,name\n1,a\0\n", "--encoding"),
        ("id,name,name\n", "repeats an earlier column"),
        ("id,age:int\n1,old\n", "has the type long"),
        ("id,name\n1,\"open\n", "is not closed"),
        ("from,to\n1,2\n", "has no type"),
        ("<graphml><graph><node id='a'/>", "ends inside <graph>"),
        ("<graphml><graph><node id='a'></edge>", "does not close"),
        ("<graphml><graph><node id='a'><graph/></node>", "nested graphs"),
        ("<!DOCTYPE g [<!ENTITY e 'x'>]><graphml><desc>&e;</desc></graphml>", "&e; is not supported"),
        ("<html></html>", "not <graphml>"),
    ] {
        let error = read(input.as_bytes()).await.unwrap_err();
        assert!(error.contains(cause), "{input}: {error}");
    }
}
