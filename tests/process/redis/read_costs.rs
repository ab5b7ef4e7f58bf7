//! The bytes that a node reads from its files for commands that need few values or none.

use super::*;
use crate::support::commands::succeeds;
use crate::support::incompressible;

const VALUES: usize = 8;
const LARGE_BYTES: usize = 2 << 20;

fn read_bytes(cluster: &Cluster) -> usize {
    let io = std::fs::read_to_string(format!("/proc/{}/io", cluster.nodes[0].pid())).unwrap();
    io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

#[test]
fn commands_read_only_the_large_values_that_they_need() {
    let (mut cluster, port) = start_gateway("admin");
    let mut line = RespConnection::open(port);
    for (n, name) in (0..VALUES).flat_map(|n| [format!("/file/{n}"), "/hot".to_owned()]).enumerate() {
        line.send(&[b"SET", name.as_bytes(), &incompressible(n, LARGE_BYTES)]);
        assert_eq!(line.reply(), r"+OK\r\n");
    }
    line.request("SET /cfg/a 1");
    // The restart flushes the values, and the block cache of a small node cannot hold them.
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    let address = format!("127.0.0.1:{port}");
    cluster.restart_all_with(&["--redis", &address, "--redis-user", "admin", "--memory", "512MiB"]);
    let redis = |command| RespConnection::open(port).request(command);
    assert_eq!(redis("GET /cfg/a"), r"$1\r\n1\r\n");

    let values_read = |command: &dyn Fn()| {
        let before = read_bytes(&cluster);
        command();
        (read_bytes(&cluster) - before) / LARGE_BYTES
    };
    let backup = format!("backup now {} --prefix /hot", cluster.dir().join("backup").display());
    let costs = [
        values_read(&|| _ = succeeds(&cluster, "range --prefix /cfg/")),
        values_read(&|| assert_eq!(redis("DBSIZE"), format!(r":{}\r\n", VALUES + 2))),
        // The scan and its checksum each read the newest version.
        values_read(&|| _ = succeeds(&cluster, &backup)),
        values_read(&|| assert_eq!(redis("FLUSHALL"), r"+OK\r\n")),
        values_read(&|| {
            let info = redis("INFO");
            assert!(!info.contains("db0:"), "{info}");
        }),
    ];
    assert_eq!(costs, [0, 0, 2, 0, 0]);
}
