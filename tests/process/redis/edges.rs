//! Boundary-value tests for every command on keys, in each form that its syntax allows. Every command must
//! get a reply, and the node must not panic. `NODENOMAD_REDIS_SEED=N` selects other random arguments.

use super::{RespConnection, Rng, start_gateway};

pub(super) const HELP: &str = include_str!("../../../src/gateway/redis/commands/commands.txt");
const TRIES: usize = 40;
const EDGES: &str = "0 1 1 2 -1 -2 2147483648 4294967296 4611686018427387904 9223372036854775807 9223372036854775806 \
    -9223372036854775807 -9223372036854775808 18446744073709551615 18446744073709551615-18446744073709551615 \
    1e308 -1e308 1e-400 inf -inf nan (1 ( [ [a - + * 0-0 (0-0 1-* a \u{e4}\r\n ";
/// Each command group, with a command that creates a key of the group's type.
pub(super) const GROUPS: [(&str, &str); 10] = [
    ("string", "SET # 1"),
    ("generic", "SET # 1 EX 1000"),
    ("bitmap", "SET # 1"),
    ("hyperloglog", "PFADD # 1 a"),
    ("geo", "GEOADD # 1 1 1 -180 -85 a"),
    ("hash", "HSET # 1 1 a 9223372036854775807"),
    ("list", "RPUSH # 1 a 1"),
    ("set", "SADD # 1 a"),
    ("sorted_set", "ZADD # 1 1 inf a -inf 2"),
    ("stream", "XADD # 1-1 a 1"),
];

pub(super) fn is_blocking(name: &str) -> bool {
    name.starts_with('b') && !name.starts_with("bit")
}

/// Splits `syntax` at each `at` that is outside all brackets.
fn split_outside_brackets(syntax: &str, at: char) -> Vec<&str> {
    let mut depth = 0;
    let is_separator = |character| {
        depth += i32::from("[(".contains(character)) - i32::from("])".contains(character));
        depth == 0 && character == at
    };
    syntax.split(is_separator).collect()
}

pub(super) fn generate_args<'f>(syntax: &'f str, rng: &Rng, args: &mut Vec<&'f str>) {
    let pick = |all: &[&'f str]| all[rng.between(0, all.len() as u64) as usize];
    for part in split_outside_brackets(pick(&split_outside_brackets(syntax, '|')), ' ') {
        match part.trim_end_matches('.') {
            "" => {}
            part if part.starts_with('[') && rng.between(0, 2) == 0 => {}
            part if part.starts_with(['[', '(']) => generate_args(&part[1..part.len() - 1], rng, args),
            "key" | "newkey" | "source" | "destination" => args.push(pick(&["a", "z"])),
            "encoding" if rng.between(0, 4) > 0 => args.push(pick(&["i1", "i64", "u1", "u63"])),
            "longitude" | "latitude" if rng.between(0, 4) > 0 => args.push(pick(&["1", "-85.05112878"])),
            "numkeys" if rng.between(0, 4) > 0 => args.push("1"),
            part if part.starts_with(char::is_lowercase) => {
                args.push(pick(&EDGES.split(' ').collect::<Vec<_>>()))
            }
            part => args.push(part),
        }
    }
}

/// Tries each command of a group, and returns how many were sent and how many succeeded.
fn try_group(line: &mut RespConnection, (group, create): (&str, &str), rng: &Rng) -> (usize, usize) {
    let (mut sent, mut succeeded) = (0, 0);
    let (create_a, create_z) = (create.replace('#', "a"), create.replace('#', "z"));
    let commands = HELP.split(&format!("@{group}\n")).nth(1).expect(group).lines();
    for command in commands.take_while(|command| !command.is_empty()) {
        let [name, _, syntax, ..] = command.split(" | ").collect::<Vec<_>>()[..] else { panic!("{command}") };
        for _ in 0..TRIES {
            let mut args: Vec<&str> = name.split(' ').collect();
            generate_args(syntax, rng, &mut args);
            println!("{args:?}");
            let command = args.join(" ");
            // Commands do not block inside a transaction.
            let transaction = ["MULTI", "DEL a z", &create_a, &create_z, &command, "EXEC"];
            for command in transaction {
                line.send(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            }
            let [.., executed] = transaction.map(|_| line.reply());
            (sent, succeeded) = (sent + 1, succeeded + usize::from(!executed.contains("-E")));
            if !is_blocking(name) && !args.contains(&"BLOCK") {
                line.request(&command);
            }
        }
    }
    (sent, succeeded)
}

#[test]
#[ignore = "slow"]
fn every_command_gets_a_reply_for_extreme_arguments() {
    let seed = std::env::var("NODENOMAD_REDIS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let ((cluster, port), rng) = (start_gateway("admin"), Rng::from_seed(seed));
    let counts = std::thread::scope(|scope| {
        // The groups share their commits. Each has its own database, which no boundary value names.
        let mut database = 2;
        let threads = GROUPS.map(|group| {
            database += 1;
            let (mut line, rng) = (RespConnection::open(port), rng.fork());
            assert_eq!(line.request(&format!("SELECT {database}")), r"+OK\r\n");
            scope.spawn(move || try_group(&mut line, group, &rng))
        });
        threads.map(|thread| thread.join().unwrap())
    });
    let sent: usize = counts.iter().map(|(sent, _)| sent).sum();
    let succeeded: usize = counts.iter().map(|(_, succeeded)| succeeded).sum();
    assert!(
        sent > 100 * TRIES && succeeded > sent / 3,
        "only {succeeded} of {sent} commands succeeded, which is too few for a meaningful test"
    );
    assert!(!cluster.logs().contains("panicked"), "{}", cluster.logs());
}
