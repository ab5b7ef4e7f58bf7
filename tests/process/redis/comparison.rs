//! More comparisons with a real Redis: wrong arguments, partial permissions, pauses and large pipelines.

use std::collections::BTreeMap;

use super::edges::{GROUPS, HELP, generate_args, is_blocking};
use super::*;
use crate::support::commands::eventually;

/// Runs `compare` with a connection to a node and one to Redis, unless Redis is not installed.
pub(super) fn with_both(compare: impl FnOnce(&Cluster, [u16; 2])) {
    let Some(redis) = RedisServer::start() else { return };
    let (cluster, port) = start_gateway("admin");
    compare(&cluster, [port, redis.1]);
}

/// Every command on keys: its name, its syntax, and the command that creates a key of its type.
fn commands() -> Vec<(&'static str, &'static str, &'static str)> {
    let (mut create, mut all) = (None, Vec::new());
    for line in HELP.lines() {
        if let Some(group) = line.strip_prefix('@') {
            create = GROUPS.iter().find(|(name, _)| *name == group).map(|(_, create)| *create);
        } else if let ([name, _, syntax, _], Some(create)) =
            (&line.split(" |").map(str::trim).collect::<Vec<_>>()[..], create)
        {
            all.push((*name, *syntax, create));
        }
    }
    // Blocking commands would wait, and the others are not about named keys.
    all.retain(|(name, syntax, _)| {
        (syntax.contains("key") || syntax.contains("source")) && !is_blocking(name)
    });
    all
}

fn call(line: &mut RespConnection, args: &[&str]) -> String {
    line.send(&args.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
    line.reply()
}

fn assert_none(differences: &BTreeMap<&str, String>) {
    assert!(differences.is_empty(), "{}", differences.values().cloned().collect::<Vec<_>>().join("\n"));
}

#[test]
#[ignore = "slow"]
fn wrong_arguments_are_refused_as_by_redis() {
    with_both(|_, ports| {
        let (mut both, rng, mut differences) =
            (ports.map(RespConnection::open), Rng::from_seed(1), BTreeMap::new());
        for (name, syntax, create) in commands() {
            for round in 0..8 {
                let mut args: Vec<&str> = name.split(' ').collect();
                generate_args(syntax, &rng, &mut args);
                // Extreme numbers are the subject of `edges`. Redis would allocate or loop for some of them.
                args.iter_mut()
                    .filter(|word| word.len() > 8 && word.contains(|c: char| c.is_ascii_digit()))
                    .for_each(|word| *word = "3");
                let position = rng.between(1, args.len() as u64) as usize;
                match round % 4 {
                    0 => _ = args.remove(position),
                    1 => args.push("extra"),
                    2 => args[position] = "wrong",
                    _ => args.truncate(position),
                }
                if args.contains(&"BLOCK") || args.contains(&"") {
                    continue;
                }
                let [ours, theirs] = both.each_mut().map(|line| {
                    for setup in
                        ["DEL a z wrong extra".to_owned(), create.replace('#', "a"), create.replace('#', "z")]
                    {
                        line.request(&setup);
                    }
                    Some(call(line, &args)).filter(|reply| reply.starts_with('-'))
                });
                // If several arguments are wrong, either may be named.
                let code = |error: &Option<String>| {
                    error.as_ref().map(|error| (error[..4].to_owned(), error.contains("wrong number")))
                };
                // `redis_types::field_expiry` compares the newer commands with a server that has them.
                let is_newer = theirs.as_ref().is_some_and(|error| error.starts_with("-ERR unknown command"));
                if !is_newer && code(&ours) != code(&theirs) {
                    differences.entry(name).or_insert(format!("{args:?}: ours {ours:?}, theirs {theirs:?}"));
                }
            }
        }
        assert_none(&differences);
    });
}

#[test]
fn a_user_with_partial_permissions_is_allowed_no_more_than_by_redis() {
    with_both(|cluster, ports| {
        cluster.nomad(&["role", "add", "app", "read:r/", "write:w/", "read:rw/", "write:rw/"]);
        cluster.nomad(&["user", "add", "ann", "--role", "app"]);
        cluster.nomad_with(&["user", "password", "ann"], b"a-password\n");
        assert_eq!(
            RespConnection::open(ports[1])
                .request("ACL SETUSER ann on >a-password +@all %R~r/* %W~w/* ~rw/*"),
            r"+OK\r\n"
        );
        let (mut both, rng, mut differences) =
            (ports.map(RespConnection::open), Rng::from_seed(1), BTreeMap::new());
        both.iter_mut().for_each(|line| eventually(|| line.request("AUTH ann a-password") == r"+OK\r\n"));
        let prefixes = ["r/", "w/", "rw/", "none/"];
        for (name, syntax, _) in commands() {
            for (first, second) in prefixes.iter().flat_map(|first| prefixes.map(|second| (first, second))) {
                let mut args: Vec<&str> = name.split(' ').collect();
                generate_args(syntax, &rng, &mut args);
                let keys = [format!("{first}a"), format!("{second}z")];
                for word in &mut args {
                    match *word {
                        "a" | "z" => *word = &keys[usize::from(*word == "z")],
                        "BLOCK" => *word = "COUNT",
                        _ if word.len() > 8 && word.contains(|c: char| c.is_ascii_digit()) => *word = "3",
                        _ => {}
                    }
                }
                let [ours, theirs] = both.each_mut().map(|line| call(line, &args));
                // A role's prefixes apply only to database 0, and the patterns of Redis to all databases.
                let has_everything =
                    [*first, second] == ["rw/"; 2] && name != "move" && !args.contains(&"DB");
                let is_more = !ours.starts_with('-') && theirs.starts_with("-NOPERM");
                // A malformed command can get either error.
                let is_less = ours.starts_with("-NOPERM") && !theirs.starts_with('-');
                if is_more || has_everything && is_less {
                    differences.entry(name).or_insert(format!("{args:?}: ours {ours}, theirs {theirs}"));
                }
            }
        }
        assert_none(&differences);
    });
}

#[test]
fn keys_expire_during_pauses_as_in_redis() {
    const TTL: Duration = Duration::from_millis(1500);
    with_both(|_, ports| {
        let mut both = ports.map(RespConnection::open);
        let mut on_both = |command: &str| both.each_mut().map(|line| line.request(command));
        let now = || std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
        let (soon_ms, late_ms) = ((now() + TTL).as_millis(), (now() + 1000 * TTL).as_millis());
        for (group, create) in GROUPS {
            for (key, at_ms) in [(format!("soon/{group}"), soon_ms), (format!("late/{group}"), late_ms)] {
                on_both(&create.replace('#', &key));
                on_both(&format!("PEXPIREAT {key} {at_ms}"));
            }
        }
        // The idle period is what is tested.
        std::thread::sleep(2 * TTL);
        let changes = [
            "APPEND #string x",
            "SET #generic y KEEPTTL",
            "HINCRBY #hash n 1",
            "RPUSH #list x",
            "SADD #set x",
        ];
        let reads = GROUPS.map(|(group, _)| format!("TYPE #{group},PEXPIRETIME #{group}")).join(",");
        for command in reads.split(',').chain(changes).chain(reads.split(',')).chain(["DBSIZE"]) {
            for prefix in ["soon/", "late/"] {
                let [ours, theirs] = on_both(&command.replace('#', prefix));
                assert_eq!(ours, theirs, "{command} with {prefix}");
            }
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_large_pipeline_is_answered_as_by_redis() {
    with_both(|_, ports| {
        let rng = Rng::from_seed(1);
        // These depend on the time, or differ in their last digits.
        let is_exact = |args: &Vec<String>| {
            !["TTL", "INCRBYFLOAT", "EXPIRE", "SETEX", "PSETEX", "GETEX"].contains(&&*args[0])
                && args.len() != 6
        };
        let commands: Vec<_> =
            std::iter::repeat_with(|| random_command(&rng)).filter(is_exact).take(3000).collect();
        let [ours, theirs] = ports.map(|port| {
            let mut line = RespConnection::open(port);
            commands
                .iter()
                .for_each(|args| line.send(&args.iter().map(String::as_bytes).collect::<Vec<_>>()));
            commands.iter().map(|_| line.reply()).collect::<Vec<_>>()
        });
        (0..commands.len()).for_each(|n| assert_eq!(ours[n], theirs[n], "command {n}: {:?}", commands[n]));
    });
}
