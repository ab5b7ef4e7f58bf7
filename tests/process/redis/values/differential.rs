//! Sends the same random commands to a node and to Redis, and exchanges `DUMP` payloads between them.

use super::super::comparison::with_both;
use super::*;

/// Templates of commands. `{a|b}` is a choice, and `<x>` is a random argument of the kind `x`.
const STRINGS: &[&str] = &[
    "SETBIT <k> <offset> {0|1|1|2}",
    "GETBIT <k> <offset>",
    "BITCOUNT <k> {|<i> <i>|<i> <i> BYTE|<offset> <offset> BIT|<i> <i> BIT|1}",
    "BITPOS <k> {0|1} {|<i>|<i> <i>|<offset> <offset> BIT|<i> <i> BIT|<i> <i> byte}",
    "BITOP {AND|OR|XOR|not} <k> <k> {|<k>|<k> <k>}",
    "BITFIELD <k> {|OVERFLOW SAT|OVERFLOW FAIL} {SET|INCRBY} <type> {<offset>|#1|#2} <n> GET <type> <offset>",
    "BITFIELD <k> SET i8 #<i> {-1|0} {|INCRBY <type> 0 <n>}",
    "BITFIELD_RO <k> {|GET <type> <offset>|SET u1 0 1}",
    "SET <k> <word> {|PXAT 99999999999999}",
    "LCS <k> <k> {|LEN|IDX|IDX MINMATCHLEN 2 WITHMATCHLEN|IDX LEN}",
    "{GET|PEXPIRETIME|DEL} <k>",
    "PFADD {h1|h2} {|<word>|<word> <word> <word>}",
    "PFCOUNT {h1|h2|h3|<k>} {h1|h2}",
    "PFMERGE {h1|h3} {|h1 h2|<k>}",
];
const LOCATIONS: &[&str] = &[
    "GEOADD {g|g|z} {|NX|XX CH|CH} <at> p<i> <at> p<offset>",
    "GEODIST {g|none} p<offset> p<offset> {|km|MI|ft|x}",
    "{GEOPOS|GEOHASH} {g|z|none} p<offset> p<i>",
    "GEOSEARCH g {FROMMEMBER p<offset>|FROMLONLAT <at>} {BYRADIUS <r>|BYBOX <offset> <r>} <search> {|WITHDIST|WITHCOORD WITHHASH}",
    "GEOSEARCHSTORE z {g|g|none} FROMLONLAT <at> BYRADIUS <r> <search> {|STOREDIST}",
    "GEORADIUS{|_RO} {g|z} <at> <r> <search> {|WITHDIST WITHCOORD|STORE z|STOREDIST z}",
    "GEORADIUSBYMEMBER{|_RO} {g|none} p<offset> <r> <search> {|WITHHASH|STORE z}",
    "ZRANGE z 0 -1 WITHSCORES",
];
const KEYS: &[&str] = &[
    "{RPUSH l|SADD s|ZADD z <i>} <i>",
    "SET w<i> {<n>|<i>.5}",
    "HSET u<i> f <offset>",
    "SORT{|_RO} {l|s|z|c|none|w1} {|ALPHA|BY w*|BY u*->f} {|DESC} {|LIMIT <i> <i>} {|GET #|GET w* GET u*->f GET x} {|STORE out}",
    "SORT {l|z} BY nosort {|DESC} {|LIMIT <i> <i>} {|GET u*->}",
    "SORT out {|ALPHA}",
    "LRANGE out 0 -1",
    "MOVE {l|s|z|w1} {0|1|16|x}",
    "COPY {l|s|w1|c} {c|w1} {|DB 0|DB 1|DB 16|DB} {|REPLACE}",
    "SELECT {0|0|1}",
    "EVAL local\tk=redis.call('keys',ARGV[1])\ttable.sort(k)\treturn\tk 0 {*|w*|?}",
];

fn expand(template: &str, rng: &Rng) -> String {
    let pick = |choices: &str| {
        let all: Vec<&str> = choices.split('|').collect();
        all[rng.between(0, all.len() as u64) as usize].to_owned()
    };
    let Some(start) = template.find(['{', '<']) else { return template.to_owned() };
    let is_choice = template[start..].starts_with('{');
    let (name, rest) = template[start + 1..].split_once(if is_choice { '}' } else { '>' }).unwrap();
    let replacement = match name {
        _ if is_choice => pick(name),
        "k" => pick("a|m|z"),
        "i" => (rng.between(0, 24) as i64 - 10).to_string(),
        "offset" => rng.between(0, 150).to_string(),
        "n" => ((rng.number() as i64 / 2) >> rng.between(0, 63)).to_string(),
        "type" => format!("{}{}", pick("i|u"), pick("1|3|8|13|32|63|64")),
        "word" => (0..rng.between(1, 20)).map(|_| pick("a|b|c")).collect(),
        "r" => format!("{} {}", rng.between(0, 1 << rng.between(1, 15)), pick("km|km|mi|m")),
        "search" => pick("|ASC|DESC|COUNT 3|COUNT 5 ANY|COUNT 200 ANY DESC"),
        "at" => random_position(rng),
        _ => panic!("{name}"),
    };
    format!("{}{}", &template[..start], expand(&(replacement + rest), rng))
}

/// Positions cluster around a city, the origin, the date line and the northern limit.
fn random_position(rng: &Rng) -> String {
    let places =
        [(13.0, 52.0, 1.0), (0.0, 0.0, 0.1), (180.0, -20.0, 3.0), (0.0, 80.0, 5.0), (0.0, 0.0, 85.0)];
    let (longitude, latitude, spread) = places[rng.between(0, 5) as usize];
    let offset = || (rng.between(0, 2_000_000) as f64 / 1e6 - 1.0) * spread;
    format!(
        "{:.6} {:.6}",
        (longitude + 2.0 * offset() + 180.0).rem_euclid(360.0) - 180.0,
        latitude + offset()
    )
}

/// Redis prints coordinates with 17 decimals, and the node prints only as many as identify the number.
fn rounded(reply: &str) -> String {
    let round = |part: &str| match part.trim_start_matches(',').parse::<f64>() {
        Ok(number) if part.len() > 12 && part.contains('.') => {
            format!("{}{number:.9}", part.starts_with(','))
        }
        _ if part.starts_with('$') && part != "$-1" => "$".to_owned(),
        _ => part.to_owned(),
    };
    reply.split(r"\r\n").map(round).collect::<Vec<_>>().join(" ")
}

/// Compares the replies to pipelines of random commands, in both protocol versions.
fn compare(ports: [u16; 2], setup: &str, templates: &[&str], normalize: fn(&str) -> String) {
    let seed = std::env::var("NODENOMAD_REDIS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut both, rng) = (ports.map(RespConnection::open), Rng::from_seed(seed));
    for protocol in ["HELLO 2", "HELLO 3"] {
        for line in &mut both {
            [protocol, "FLUSHALL", setup].into_iter().for_each(|command| drop(line.request(command)));
        }
        for round in 0..24 {
            let random = |_| expand(templates[rng.between(0, templates.len() as u64) as usize], &rng);
            let commands: Vec<String> = (0..if round % 2 == 0 { 50 } else { 1 }).map(random).collect();
            let [ours, theirs] = both.each_mut().map(|line| {
                for command in &commands {
                    line.send(
                        &command
                            .split(' ')
                            .filter(|arg| !arg.is_empty())
                            .map(str::as_bytes)
                            .collect::<Vec<_>>(),
                    );
                }
                commands.iter().map(|_| normalize(&line.reply())).collect::<Vec<_>>()
            });
            (0..commands.len()).for_each(|n| assert_eq!(ours[n], theirs[n], "seed {seed}: {}", commands[n]));
        }
    }
}

#[test]
fn commands_on_strings_match_redis() {
    with_both(|_, ports| compare(ports, "RPUSH z x", STRINGS, str::to_owned));
}

#[test]
fn commands_on_locations_match_redis() {
    let rng = Rng::from_seed(1);
    let setup = repeated("GEOADD g", 800, |n| format!("{} p{n}", random_position(&rng)));
    with_both(|_, ports| compare(ports, &setup, LOCATIONS, rounded));
}

#[test]
#[ignore = "slow"]
fn sorting_and_moving_match_redis() {
    let setup = repeated("RPUSH l", 1200, |n| (n * 7919 % 1000).to_string());
    with_both(|_, ports| compare(ports, &setup, KEYS, str::to_owned));
}

#[test]
fn hyperloglogs_are_interchangeable() {
    with_both(|_, ports| {
        let mut both = ports.map(RespConnection::open);
        for count in [0, 1, 100, 1500, 2000, 50_000] {
            let add = repeated(&format!("PFADD h{count}"), count, |n| format!("{n}{}", "x".repeat(n % 20)));
            both.iter_mut().for_each(|line| expect(line, &format!("{add} => :1")));
            let values = both.each_mut().map(|line| bulk(line, &format!("GET h{count}")));
            assert!(count < 2000 || values[0] == values[1], "the dense encoding is unique");
            for (line, other) in both.iter_mut().zip(values.iter().rev()) {
                assert_eq!(call(line, &[b"SET", b"other", other]), OK);
            }
            let own = format!("PFCOUNT h{count}");
            for command in [&own, "PFCOUNT other", "PFADD other 0 a b", "PFCOUNT other", "PFCOUNT other h100"]
            {
                let [ours, theirs] = both.each_mut().map(|line| line.request(command));
                assert_eq!(ours, theirs, "{count}: {command}");
            }
        }
    });
}

/// Strings and integers of every size that has its own encoding.
fn element(n: usize) -> String {
    match n % 4 {
        0 => ((n as i64 * 7919 - 40_000) << (n / 4 % 40)).to_string(),
        1 => (n as i64 - 30).to_string(),
        2 => format!("0{n}"),
        _ => format!("{n}{}", "ab".repeat(n % 23)),
    }
}

#[test]
fn dump_payloads_are_interchangeable() {
    let long = |bytes: usize| (0..bytes).map(|n| char::from(b'a' + (n * n % 23) as u8)).collect::<String>();
    let mut cases: Vec<(String, &str)> = Vec::new();
    for value in ["", "-128", "128", "-40000", "2147483648", "007", &long(63), &long(64), &long(20_000)] {
        cases.push((format!("SET k {value}"), "GET k"));
    }
    let entry = |n: usize| format!("XADD k {}-{} f{} {} g v", 1 + n / 3, n % 3 * 5000, n % 7 / 5, element(n));
    for count in [1, 100, 700] {
        let hash = "EVAL local\tk=redis.call('hkeys','k')\ttable.sort(k)\treturn{k,redis.call('hmget','k',unpack(k))} 0";
        let stream = (0..count.min(250)).map(entry).collect::<Vec<_>>().join(";");
        cases.extend([
            (repeated("RPUSH k", count, element), "LRANGE k 0 -1"),
            (repeated("SADD k", count, element), "SORT k ALPHA"),
            (repeated("SADD k", count, |n| (n as i64 - 9).pow(count.min(5) as u32).to_string()), "SORT k"),
            (repeated("HSET k", count, |n| format!("{} {}", element(n), element(n + 1))), hash),
            (
                repeated("ZADD k -inf low", count, |n| format!("{} {}", n as f64 / 4.0, element(n))),
                "ZRANGE k 0 -1 WITHSCORES",
            ),
            (stream + ";XDEL k 1-0 9-0", "XRANGE k - +;XLEN k;XADD k 1-0 f v;XADD k 84-* f v"),
        ]);
    }
    let groups = "XGROUP CREATE k idle $;XGROUP CREATE k g 0;XGROUP CREATECONSUMER k g cy;\
        XREADGROUP GROUP g ann COUNT 200 STREAMS k >;XREADGROUP GROUP g bob COUNT 3 STREAMS k >;XACK k g 2-0";
    let read_groups =
        "XINFO GROUPS k;XPENDING k g;XREADGROUP GROUP g bob STREAMS k 0;XREADGROUP GROUP g cy STREAMS k >";
    cases.push(((0..250).map(entry).chain([groups.to_owned()]).collect::<Vec<_>>().join(";"), read_groups));
    // The size of a listpack element has more bytes from 128 and from 16,383 on.
    for bytes in [100, 125, 126, 4095, 4096, 16_377, 16_378, 16_379] {
        cases.push((format!("RPUSH k a {0} b", long(bytes)), "LRANGE k 0 -1"));
    }
    let read_stream = "XRANGE k - +;XREVRANGE k + -";
    for bytes in [100, 125, 126, 4095, 4096, 16_377, 16_379] {
        cases.push((format!("XADD k 1-1 f {0}", long(bytes)), read_stream));
    }
    with_both(|_, ports| {
        let mut both = ports.map(RespConnection::open);
        let run = |line: &mut RespConnection, commands: &str| {
            commands
                .split(';')
                .for_each(|command| line.send(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
            commands.split(';').map(|_| line.reply()).collect::<Vec<_>>()
        };
        for (create, read) in &cases {
            let payloads = both.each_mut().map(|line| {
                run(line, &format!("DEL k;{create}"));
                bulk(line, "DUMP k")
            });
            let (expected, case) = (run(&mut both[1], read), &create[..create.len().min(60)]);
            for (line, payload) in both.iter_mut().zip(payloads.iter().rev()) {
                assert_eq!(call(line, &[b"RESTORE", b"k", b"0", payload, b"REPLACE"]), OK, "{case}");
                assert_eq!(run(line, read), expected, "{case}");
            }
        }
        // No payload of this stream suits all releases, so the gateway only reads one.
        let [gateway, redis] = &mut both;
        run(redis, &format!("DEL k;XADD k 1-1 f {}", long(16_378)));
        assert_eq!(call(gateway, &[b"RESTORE", b"k", b"0", &bulk(redis, "DUMP k"), b"REPLACE"]), OK);
        assert_eq!(run(gateway, read_stream), run(redis, read_stream));
        assert!(gateway.request("DUMP k").starts_with("-ERR the stream has a field of 16378 bytes"));
    });
}
