//! Short programs in Lua, drawn by chance, that a Redis and we must answer alike.

use nodenomad::net::chance::Chance;

/// A program and what it is given.
#[derive(Clone, Debug)]
pub struct Program {
    pub text: String,
    pub arguments: Vec<Vec<u8>>,
}

fn pick<'a>(chance: &Chance, all: &[&'a str]) -> &'a str {
    all[chance.between(0, all.len() as u64) as usize]
}

fn many<T>(chance: &Chance, most: u64, mut one: impl FnMut() -> T) -> Vec<T> {
    (0..chance.between(0, most + 1)).map(|_| one()).collect()
}

fn quoted(text: &[u8]) -> String {
    let letters = text.iter().map(|byte| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b' ' | b'_' => (*byte as char).to_string(),
        byte => format!("\\{byte:03}"),
    });
    format!("\"{}\"", letters.collect::<String>())
}

fn bytes(chance: &Chance, most: u64) -> Vec<u8> {
    let odd = [0, 1, 8, 9, 10, 13, 31, 34, 37, 40, 45, 47, 91, 92, 93, 127, 128, 200, 255];
    many(chance, most, || match chance.between(0, 4) {
        0 => odd[chance.between(0, odd.len() as u64) as usize],
        _ => chance.between(97, 103) as u8,
    })
}

fn number(chance: &Chance) -> String {
    match chance.between(0, 8) {
        0..=2 => chance.between(0, 12).to_string(),
        3 => format!("-{}", chance.between(0, 300)),
        4 => format!("{}.{}", chance.between(0, 100), chance.between(0, 1000)),
        5 => format!("{}e{}", chance.between(1, 100), chance.between(0, 40) as i64 - 20),
        6 => chance.between(0, 1 << 40).to_string(),
        _ => pick(
            chance,
            &[
                "0",
                "-0",
                "1/0",
                "-1/0",
                "2^31",
                "2^32",
                "2^53",
                "2^63",
                "-2^63",
                "2^64",
                "0.1",
                "1e100",
                "255",
                "65535",
                "65536",
                "4294967295",
            ],
        )
        .to_owned(),
    }
}

/// A value, written in Lua.
fn value(chance: &Chance, depth: u64) -> String {
    match chance.between(0, if depth == 0 { 7 } else { 11 }) {
        0 => "nil".to_owned(),
        1 => pick(chance, &["true", "false"]).to_owned(),
        2 | 3 => number(chance),
        4 | 5 => quoted(&bytes(chance, 8)),
        6 => pick(chance, &["cjson.null", "print", "tostring", "{}"]).replace("print", "type"),
        7 | 8 => format!("{{{}}}", many(chance, 5, || value(chance, depth - 1)).join(",")),
        _ => {
            let entry = || {
                let key = match chance.between(0, 5) {
                    0 => format!("[{}]", chance.between(1, 8)),
                    1 => format!("[{}]", pick(chance, &["0", "1.5", "true", "-1", "12"])),
                    _ => pick(chance, &["a", "b", "id", "name", "err", "ok", "n"]).to_owned(),
                };
                format!("{key}={}", value(chance, depth - 1))
            };
            // One at most: in what order it goes through several depends on where they are in memory.
            format!("{{{}}}", many(chance, 3, entry).join(","))
        }
    }
}

fn json(chance: &Chance, depth: u64) -> String {
    let text = match chance.between(0, if depth == 0 { 7 } else { 10 }) {
        0 => pick(
            chance,
            &["null", "true", "false", "nan", "-inf", "Infinity", "nul", "0x1F", "007", "+1", "-"],
        )
        .to_owned(),
        1 | 2 => number(chance).replace(['/', '^'], "e"),
        3..=6 => {
            let letter = || {
                pick(
                    chance,
                    &["a", "b", "\\n", "\\u00e9", "\\ud83d\\ude00", "\\ud800", "\\x", "/", "é", "\\\"", " "],
                )
            };
            format!("\"{}\"", many(chance, 4, letter).join(""))
        }
        7 | 8 => format!("[{}]", many(chance, 4, || json(chance, depth - 1)).join(",")),
        _ => {
            let entry = || format!("\"{}\" : {}", pick(chance, &["a", "b", "c"]), json(chance, depth - 1));
            format!("{{{}}}", many(chance, 2, entry).join(" ,"))
        }
    };
    // Now and then something is wrong.
    match chance.between(0, 40) {
        0 => text.get(1..).unwrap_or_default().to_owned(),
        1 => text + pick(chance, &["]", "}", ",", " x", "\"", ":"]),
        _ => text,
    }
}

fn pattern(chance: &Chance) -> String {
    let item = || {
        let item = pick(
            chance,
            &[
                "a", "b", ".", "%a", "%d", "%s", "%w", "%W", "[ab]", "[^a]", "[a-c]", "[%a_]", "%%", "(",
                ")", "()", "(a*)", "(.)", "%1", "%b()", "%f[%a]", "^", "$", "-", "[]]", "%", "[",
            ],
        );
        format!("{item}{}", pick(chance, &["", "", "", "*", "+", "-", "?"]))
    };
    let anchor = pick(chance, &["", "", "^"]);
    anchor.to_owned() + &many(chance, 4, item).join("")
}

fn format_of_struct(chance: &Chance) -> String {
    let item = || {
        pick(
            chance,
            &[
                "b", "B", "h", "H", "l", "L", "i", "I", "i3", "I2", "i8", "f", "d", "s", "c3", "c0", "x",
                "<", ">", "!4", "!", " ", "T", "i33", "?", "c9",
            ],
        )
    };
    many(chance, 5, item).join("")
}

impl Program {
    pub fn random(chance: &Chance) -> Program {
        let value = |depth| value(chance, depth);
        let values = |most| many(chance, most, || value(0)).join(",");
        let text = || quoted(&bytes(chance, 12));
        let words = quoted(
            pick(chance, &["hello world", "a b c", "(a(b)c)", "key = 12, x=7", "aaabbb", ""]).as_bytes(),
        );
        let mut arguments = Vec::new();
        let text = match chance.between(0, 24) {
            0 | 1 => format!("return cjson.encode({})", value(3)),
            2 | 3 => {
                arguments = vec![json(chance, 3).into_bytes()];
                "return cjson.encode(cjson.decode(ARGV[1]))".to_owned()
            }
            4 => format!("return cmsgpack.pack({})", values(3)),
            5 => format!("return cmsgpack.pack({})", value(3)),
            6 => format!("return cjson.encode({{cmsgpack.unpack(cmsgpack.pack({}))}})", value(3)),
            7 => {
                arguments = vec![many(chance, 12, || chance.between(0, 256) as u8)];
                "return cjson.encode({cmsgpack.unpack(ARGV[1])})".to_owned()
            }
            8 => {
                arguments = vec![many(chance, 12, || chance.between(0, 256) as u8)];
                let (limit, offset) = (chance.between(0, 4), chance.between(0, 14));
                format!("return cjson.encode({{cmsgpack.unpack_limit(ARGV[1], {limit}, {offset})}})")
            }
            9 | 10 => format!(
                "return struct.pack({:?}, {})",
                format_of_struct(chance),
                [values(5), "1".into()].join(",").trim_start_matches(',')
            ),
            11 => format!(
                "return cjson.encode({{struct.unpack({:?}, {}, {})}})",
                format_of_struct(chance),
                text(),
                chance.between(0, 5)
            ),
            12 => format!("return struct.size({:?})", format_of_struct(chance)),
            13 | 14 => {
                let function = pick(
                    chance,
                    &[
                        "tobit", "bnot", "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror",
                        "bswap", "tohex",
                    ],
                );
                format!("return tostring(bit.{function}({},{}))", number(chance), number(chance))
            }
            15 | 16 => {
                let function = pick(chance, &["find", "match"]);
                let rest = pick(chance, &["", ", 2", ", -3", ", 1, true"]);
                format!(
                    "return cjson.encode({{string.{function}({words}, {}{rest})}})",
                    quoted(pattern(chance).as_bytes())
                )
            }
            17 | 18 => {
                let with = pick(
                    chance,
                    &[
                        "\"<%1>\"",
                        "\"%0%0\"",
                        "\"-\"",
                        "\"%2\"",
                        "string.upper",
                        "{a=\"A\", b=false}",
                        "function(a, b) return b end",
                        "7",
                        "nil",
                    ],
                );
                let rest = pick(chance, &["", ", 1", ", 0"]);
                format!(
                    "return cjson.encode({{string.gsub({words}, {}, {with}{rest})}})",
                    quoted(pattern(chance).as_bytes())
                )
            }
            19 => format!(
                "local all = {{}} for a, b in string.gmatch({words}, {}) do all[#all + 1] = {{a, b}} end return cjson.encode(all)",
                quoted(pattern(chance).as_bytes())
            ),
            20 => format!("return redis.call('echo', {})", value(0)),
            21 => format!("return redis.pcall('echo', {})", value(0)),
            22 => format!("return tostring({})", number(chance)),
            _ => format!("return {}", value(3)),
        };
        Program { text, arguments }
    }
}
