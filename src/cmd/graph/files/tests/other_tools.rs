//! Files as Neo4j, Gremlin, Gephi, NetworkX and igraph write them.

use serde_json::{Value as Json, json};

use super::super::column::{MapRule, Mapping};
use super::super::record::ReadOptions;
use super::read_with;

/// Parses options such as `label:person type:knows a=b`, of which the last is a rule of `--map`.
fn options(text: &str) -> ReadOptions {
    let mut options = ReadOptions::default();
    let mut rules = Vec::new();
    for word in text.split_whitespace() {
        match word.split_once(':').filter(|_| !word.contains('=')) {
            Some(("label", label)) => options.defaults.label = Some(label.to_owned()),
            Some((_, edge_type)) => options.defaults.edge_type = Some(edge_type.to_owned()),
            None => rules.push(MapRule::parse(word).unwrap()),
        }
    }
    ReadOptions { mapping: Mapping::new(rules), ..options }
}

/// Compares the records in their exported form, and each warning with a part of its text.
async fn check(input: &str, option_text: &str, records: &[Json], warnings: &[&str]) {
    let options = options(option_text);
    let read = read_with(input.as_bytes(), &options).await;
    let (elements, warned) = read.unwrap_or_else(|error| panic!("{input}: {error}"));
    assert_eq!(json!(elements), json!(records), "{input}");
    assert_eq!(warned.len(), warnings.len(), "{input}: {warned:?}");
    for (warning, part) in warned.iter().zip(warnings) {
        assert!(warning.contains(part), "{input}: {warned:?}");
    }
    assert!(options.mapping.unused().is_empty(), "{input}: {options:?}");
}

async fn check_refusal(input: &str, option_text: &str, hint: &str) {
    let error = read_with(input.as_bytes(), &options(option_text)).await.unwrap_err();
    assert!(error.contains("is ambiguous") && error.contains(hint), "{input}: {error}");
}

fn vertex(id: &str, label: &str, properties: Json) -> Json {
    match label {
        "" => json!({"id": id, "properties": properties}),
        _ => json!({"id": id, "label": label, "properties": properties}),
    }
}

fn edge(from: &str, edge_type: &str, to: &str, properties: Json) -> Json {
    json!({"from": from, "type": edge_type, "to": to, "properties": properties})
}

/// A document with keys such as `node age long`, whose IDs are their names.
fn graphml(keys: &[&str], body: &str) -> String {
    let keys = keys.iter().map(|key| {
        let parts: Vec<&str> = key.split(' ').collect();
        format!("<key id='{1}' for='{0}' attr.name='{1}' attr.type='{2}'/>\n", parts[0], parts[1], parts[2])
    });
    format!("<graphml>{}{body}</graphml>", keys.collect::<String>())
}

#[tokio::test]
async fn neo4j_tables_keep_their_types_ids_and_labels() {
    let films = "filmId:ID,tags:string[],out:date,:LABEL\nf1,a;b,1999-03-31,Film;Sequel\nf2,a,,Film\n";
    let first =
        json!({"filmId": "f1", "tags": ["a", "b"], "out": "1999-03-31", "labels": ["Film", "Sequel"]});
    let second = json!({"filmId": "f2", "tags": ["a"]});
    let expected = [vertex("f1", "Film", first), vertex("f2", "Film", second)];
    check(films, "", &expected, &["line 2: a vertex has several labels"]).await;

    let people = "\"no:ID(P){id-type:int, label:Person}\",age:short,n:int[],at:time{timezone:+02:00},x:IGNORE\n\
                  7,30,1;2,12:00,y\n";
    let properties = json!({"no": 7, "age": 30, "n": [1, 2], "at": "12:00"});
    check(people, "", &[vertex("P/7", "Person", properties)], &[]).await;
    let two_columns = "id:ID(P),:LABEL,:label\n1,A,B\n";
    check(two_columns, "", &[vertex("P/1", "A", json!({"labels": ["A", "B"]}))], &["several labels"]).await;
    let roles = ":START_ID(P),roles:string[],:END_ID,:TYPE\n7,Neo,f1,ACTED_IN\n";
    check(roles, "", &[edge("P/7", "ACTED_IN", "f1", json!({"roles": ["Neo"]}))], &[]).await;
}

#[tokio::test]
async fn apoc_tables_are_read() {
    let table = "_id,_labels,name,_start,_end,_type,type\n0,:User:Admin,Ann,,,,\n,,,0,0,CALLED,mobile\n";
    let expected = [
        vertex("0", "User", json!({"name": "Ann", "labels": ["User", "Admin"]})),
        edge("0", "CALLED", "0", json!({"type": "mobile"})),
    ];
    check(table, "", &expected, &["several labels"]).await;
    check(&table.replace("name", "id"), "id=name", &expected, &["several labels"]).await;
}

#[tokio::test]
async fn gremlin_tables_are_read() {
    let vertices = "~id,~label,name:String,age:Int(single),ok:Bool,born:Date,likes:String(set)[]\n\
                    v1,person,Ann,30,true,1990-01-02,a\\;b;c\n";
    let properties =
        json!({"name": "Ann", "age": 30, "ok": true, "born": "1990-01-02", "likes": ["a;b", "c"]});
    check(vertices, "", &[vertex("v1", "person", properties)], &[]).await;
    let edges = "~id,~from,~to,~label,weight:Double\ne1,v1,v2,knows,0.5\ne2,v2,v1,knows,NaN\n";
    let first = edge("v1", "knows", "v2", json!({"_id": "e1", "weight": 0.5}));
    check(edges, "", &[first, edge("v2", "knows", "v1", json!({"_id": "e2"}))], &[]).await;
}

#[tokio::test]
async fn gephi_tables_are_recognized_or_need_an_option() {
    let nodes = "Id,Label\na,Ann Lee\n";
    check_refusal(nodes, "label:person", "--map Label=name").await;
    check(nodes, "Label=:LABEL", &[vertex("a", "Ann Lee", json!({}))], &[]).await;
    check(nodes, "label:person Label=name", &[vertex("a", "person", json!({"name": "Ann Lee"}))], &[]).await;
    let exported = "Id,Label,timeset\na,Ann Lee,\n";
    check(exported, "label:person", &[vertex("a", "person", json!({"Label": "Ann Lee"}))], &[]).await;

    let edges = "Source,Target,Type\na,b,Undirected\n";
    check(edges, "type:knows", &[edge("a", "knows", "b", json!({}))], &["stored once"]).await;
    check_refusal(edges, "", "--type NAME").await;
    check(edges, "Type=:TYPE", &[edge("a", "Undirected", "b", json!({}))], &[]).await;
    let exported = "Source,Target,Type,Id,Label,timeset,Weight\na,b,Directed,0,knows,,1.0\n";
    let expected = [edge("a", "knows", "b", json!({"Id": 0, "Weight": 1.0}))];
    check(exported, "", &expected, &[]).await;
}

#[tokio::test]
async fn plain_tables_keep_their_meaning() {
    let names = "id,label,dc:date,hash,small\n1,a;b,x,12e3,1e-05\n";
    let expected = [vertex("1", "a;b", json!({"dc:date": "x", "hash": "12e3", "small": 0.00001}))];
    check(names, "", &expected, &["`12e3` is stored as text"]).await;
    let films = "source,target,type\nann,f1,directed\n";
    check(films, "type:other", &[edge("ann", "directed", "f1", json!({}))], &[]).await;
    let films = "Source,Target,Type,Label\nann,f1,DIRECTED,debut\n";
    check(films, "", &[edge("ann", "DIRECTED", "f1", json!({"Label": "debut"}))], &[]).await;
    let labeled = "from,to,label\na,b,knows\n";
    check(labeled, "", &[edge("a", "knows", "b", json!({}))], &[]).await;
    check(labeled, "type:t", &[edge("a", "t", "b", json!({"label": "knows"}))], &[]).await;
    check("My people\nid\na\n", "", &[vertex("a", "", json!({}))], &["the header is in line 2"]).await;
}

#[tokio::test]
async fn apoc_json_is_read() {
    let ann = r#"{"type":"node","id":"1","labels":["Admin","User"],"properties":{"id":9,"type":"x"}}"#;
    let bob = r#"{"type":"node","id":"2","labels":["User"]}"#;
    let knows =
        r#"{"type":"relationship","id":"0","label":"KNOWS","start":{"id":"1","labels":[]},"end":{"id":"2"}}"#;
    let mut expected = [
        vertex("1", "Admin", json!({"_id": 9, "type": "x", "labels": ["Admin", "User"]})),
        vertex("2", "User", json!({})),
        edge("1", "KNOWS", "2", json!({})),
    ];
    let lines = format!("{ann}\n{bob}\n{knows}\n");
    for input in
        [&lines, &format!("[{ann},{bob},{knows}]"), &format!(r#"{{"nodes":[{ann},{bob}],"rels":[{knows}]}}"#)]
    {
        check(input, "", &expected, &["several labels", "stored as `_id`"]).await;
    }
    expected[0] = vertex("1", "Admin", json!({"number": 9, "type": "x", "labels": ["Admin", "User"]}));
    check(&lines, "id=number", &expected, &["several labels"]).await;
    check(r#"{"id":"a","type":"node"}"#, "", &[vertex("a", "", json!({"type": "node"}))], &[]).await;
}

#[tokio::test]
async fn apoc_and_gremlin_graphml_is_read() {
    let body = "<key id='tags' for='node' attr.name='tags' attr.type='string' attr.list='string'/><graph>
        <node id='n0' labels=':Admin:User'><data key='labels'>:Admin:User</data><data key='label'>VIP</data>
        <data key='tags'>[\"a\"]</data><data key='n'>1</data></node>
        <edge source='n0' target='n0' label='CALLED'><data key='label'>CALLED</data>
        <data key='type'>mobile</data><data key='n'>1</data></edge></graph>";
    let keys = ["node label string", "node n long", "edge label string", "edge type string", "edge n string"];
    let expected = [
        vertex("n0", "Admin", json!({"labels": ["Admin", "User"], "_label": "VIP", "tags": ["a"], "n": 1})),
        edge("n0", "CALLED", "n0", json!({"type": "mobile", "n": "1"})),
    ];
    check(&graphml(&keys, body), "", &expected, &["several labels", "stored as `_label`"]).await;

    let body = "<graph><node id='1'><data key='labelV'>person</data></node>
        <edge id='7' source='1' target='1'><data key='labelE'>knows</data><data key='type'>x</data></edge></graph>";
    let keys = ["node labelV string", "edge labelE string", "edge type string"];
    let expected = [vertex("1", "person", json!({})), edge("1", "knows", "1", json!({"type": "x"}))];
    check(&graphml(&keys, body), "", &expected, &[]).await;
}

#[tokio::test]
async fn graphml_keys_with_two_readings_need_an_option() {
    let call =
        "<edge source='a' target='b'><data key='label'>CALLED</data><data key='type'>mobile</data></edge>";
    let call = graphml(&["edge label string", "edge type string"], call);
    check_refusal(&call, "", "--map label=:TYPE").await;
    check(&call, "type=:TYPE", &[edge("a", "mobile", "b", json!({"label": "CALLED"}))], &[]).await;
    check(&call, "label=:TYPE", &[edge("a", "CALLED", "b", json!({"type": "mobile"}))], &[]).await;

    let ann = "<node id='a'><data key='label'>Ann Lee</data></node>";
    let plain = graphml(&["node label string"], ann);
    check_refusal(&plain, "", "--map label=name").await;
    check(&plain, "label=:LABEL", &[vertex("a", "Ann Lee", json!({}))], &[]).await;
    check(&plain, "label=name", &[vertex("a", "", json!({"name": "Ann Lee"}))], &[]).await;
    let with_namespace = plain.replace("<graphml>", "<graphml xmlns:nomad='urn:nodenomad:graph'>");
    check_refusal(&with_namespace, "", "--map label=name").await;
    let gephi = format!(
        "<key id='edgelabel' for='edge' attr.name='Edge Label' attr.type='string'/>{ann}
         <edge source='a' target='a'><data key='edgelabel'>knows</data></edge>"
    );
    let expected = [vertex("a", "person", json!({"Label": "Ann Lee"})), edge("a", "knows", "a", json!({}))];
    check(&graphml(&["node label string"], &gephi), "label:person", &expected, &[]).await;
}

#[tokio::test]
async fn networkx_and_igraph_files_are_read() {
    let body = "<graph edgedefault='undirected'>
        <node id='n0'><data key='id'>ann</data><data key='score'>nan</data><data key='ok'>True</data></node>
        <edge source='n0' target='n0'><data key='weight'>NaN</data></edge></graph>";
    let text =
        graphml(&["node id string", "node score double", "node ok boolean", "edge weight double"], body);
    let expected = [vertex("n0", "", json!({"_id": "ann", "ok": true})), edge("n0", "t", "n0", json!({}))];
    check(&text, "type:t", &expected, &["--map id=NAME", "stored once"]).await;

    let node_link =
        r#"{"directed": false, "nodes": [{"id": 0}], "edges": [{"source": 0, "target": 0, "w": 2}]}"#;
    let expected = [vertex("0", "", json!({})), edge("0", "t", "0", json!({"w": 2}))];
    check(node_link, "type:t", &expected, &["stored once"]).await;

    let expected = [edge("0", "t", "1", json!({})), edge("1", "t", "2", json!({"weight": 0.5}))];
    check("# FromNodeId\tToNodeId\n0\t1\n\n1 2 0.5\n", "type:t", &expected, &[]).await;
    check("source target weight\n0 1\n1 2 0.5\n", "type:t", &expected, &[]).await;
    check("ann bob\n", "type:t", &[edge("ann", "t", "bob", json!({}))], &[]).await;
    let creating = ReadOptions { refuses_unknown_header: true, ..options("type:t") };
    let refusal = read_with(b"user friend\nann bob\n", &creating).await.unwrap_err();
    assert!(refusal.contains("`user friend` is ambiguous") && refusal.contains("--no-header"), "{refusal}");
    for text in ["# user friend\n0 1\n", "source target\nann bob\n", "ann bob 0.5\n"] {
        assert_eq!(read_with(text.as_bytes(), &creating).await.unwrap().0.len(), 1, "{text}");
    }
    let dictionary =
        r#"a b {'type': 'knows', 'note': "it's {\x41}", 'ok': True, 'at': (1,), 'w': 1e-05, 'x': nan}"#;
    let properties = json!({"note": "it's {A}", "ok": true, "at": [1], "w": 0.00001});
    check(dictionary, "", &[edge("a", "knows", "b", properties)], &[]).await;
}

#[tokio::test]
async fn a_mapping_applies_in_every_format() {
    let map = "user=:ID(u) kind=:LABEL zip=code:string notes=:IGNORE";
    let expected = [vertex("u/1", "person", json!({"code": "1234"}))];
    check("user,kind,zip,notes\n1,person,1234,x\n", map, &expected, &[]).await;
    check(r#"{"user":1,"kind":"person","zip":1234,"notes":"x"}"#, map, &expected, &[]).await;

    let map = "payer=:START_ID(u) how=:TYPE type=type";
    let expected = [edge("u/1", "paid", "2", json!({"type": "card"}))];
    check("payer,target,how,type\n1,2,paid,card\n", map, &expected, &[]).await;
    check(r#"{"payer":1,"target":2,"how":"paid","type":"card"}"#, map, &expected, &[]).await;
    check("1 2 3\n", "type:t weight=cost:double", &[edge("1", "t", "2", json!({"cost": 3.0}))], &[]).await;
    check("id,age:string\na,30\n", "age=years", &[vertex("a", "", json!({"years": "30"}))], &[]).await;

    // A rule for vertices leaves a table of edges unchanged.
    let options = options("id=:ID(u)");
    let (elements, _) = read_with(b"id,from,type,to\n5,a,t,b\n", &options).await.unwrap();
    assert_eq!(json!(elements), json!([edge("a", "t", "b", json!({"id": 5}))]));
    assert_eq!(options.mapping.unused(), ["id"]);
    assert!(!options.is_type_used.get());
}

#[tokio::test]
async fn what_cannot_keep_its_meaning_is_refused() {
    let node = "<node id='a'><data key='w'>inf</data><data key='name'>Ann</data></node>";
    let node = graphml(&["node w double", "node name string"], node);
    for (input, option_text, cause) in [
        (node.as_str(), "", "--map w=NAME:string"),
        (node.as_str(), "w=name:string", "two values would be stored as the property `name`"),
        (node.as_str(), "w=:IGNORE name=:ID", "cannot take the ID"),
        (r#"{"id":"a","x":1,"y":2}"#, "x=y", "two values would be stored"),
        ("id,x,y\na,1,2\n", "x=y", "repeats an earlier column"),
        (":ID,n:int[]\na,1;x\n", "", "has the type long"),
        (r#"{"nodes":[{"id":0}],"adjacency":[[{"id":0}]]}"#, "type:t", "unknown list `adjacency`"),
        ("0 1\n", "", "the edge has no type"),
        ("0 1\n2\n", "type:t", "needs two vertex IDs"),
        ("0 1 {}\n1 2 {'a': open()}\n", "type:t", "not a Python dictionary"),
        ("user friend\n1 2\n", "type:t", "not JSON, GraphML or a table"),
        ("user\tfriend\n1\t2\n", "type:t", "not JSON, GraphML or a table"),
        ("My people\nname,age\nAnn,30\n", "type:t", "not JSON, GraphML or a table"),
    ] {
        let error = read_with(input.as_bytes(), &options(option_text)).await.unwrap_err();
        assert!(error.contains(cause), "{input}: {error}");
    }
    for rule in ["a", "=b", "a=", "a=:id", "a=:string", "a=b:number"] {
        assert!(MapRule::parse(rule).is_err(), "{rule}");
    }
}
