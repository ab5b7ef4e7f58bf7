//! Generates short random Lua programs, for which Redis and NodeNomad must return the same reply.

use nodenomad_net::rng::Rng;

/// A Lua program and its arguments.
#[derive(Clone, Debug)]
pub struct Program {
    pub text: String,
    pub arguments: Vec<Vec<u8>>,
}

fn pick<'a>(rng: &Rng, all: &[&'a str]) -> &'a str {
    all[rng.between(0, all.len() as u64) as usize]
}

fn many<T>(rng: &Rng, max: u64, mut generate: impl FnMut() -> T) -> Vec<T> {
    (0..rng.between(0, max + 1)).map(|_| generate()).collect()
}

fn quoted(text: &[u8]) -> String {
    let letters = text.iter().map(|byte| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b' ' | b'_' => (*byte as char).to_string(),
        byte => format!("\\{byte:03}"),
    });
    format!("\"{}\"", letters.collect::<String>())
}

fn bytes(rng: &Rng, max: u64) -> Vec<u8> {
    let special = [0, 1, 8, 9, 10, 13, 31, 34, 37, 40, 45, 47, 91, 92, 93, 127, 128, 200, 255];
    many(rng, max, || match rng.between(0, 4) {
        0 => special[rng.between(0, special.len() as u64) as usize],
        _ => rng.between(97, 103) as u8,
    })
}

fn number(rng: &Rng) -> String {
    match rng.between(0, 8) {
        0..=2 => rng.between(0, 12).to_string(),
        3 => format!("-{}", rng.between(0, 300)),
        4 => format!("{}.{}", rng.between(0, 100), rng.between(0, 1000)),
        5 => format!("{}e{}", rng.between(1, 100), rng.between(0, 40) as i64 - 20),
        6 => rng.between(0, 1 << 40).to_string(),
        _ => pick(
            rng,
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

/// Returns a random Lua expression.
fn value(rng: &Rng, depth: u64) -> String {
    match rng.between(0, if depth == 0 { 7 } else { 11 }) {
        0 => "nil".to_owned(),
        1 => pick(rng, &["true", "false"]).to_owned(),
        2 | 3 => number(rng),
        4 | 5 => quoted(&bytes(rng, 8)),
        6 => pick(rng, &["cjson.null", "print", "tostring", "{}"]).replace("print", "type"),
        7 | 8 => format!("{{{}}}", many(rng, 5, || value(rng, depth - 1)).join(",")),
        _ => {
            let entry = || {
                let key = match rng.between(0, 5) {
                    0 => format!("[{}]", rng.between(1, 8)),
                    1 => format!("[{}]", pick(rng, &["0", "1.5", "true", "-1", "12"])),
                    _ => pick(rng, &["a", "b", "id", "name", "err", "ok", "n"]).to_owned(),
                };
                format!("{key}={}", value(rng, depth - 1))
            };
            // Keep tables small: the iteration order of several entries depends on their memory addresses.
            format!("{{{}}}", many(rng, 3, entry).join(","))
        }
    }
}

fn json(rng: &Rng, depth: u64) -> String {
    let text = match rng.between(0, if depth == 0 { 7 } else { 10 }) {
        0 => {
            pick(rng, &["null", "true", "false", "nan", "-inf", "Infinity", "nul", "0x1F", "007", "+1", "-"])
                .to_owned()
        }
        1 | 2 => number(rng).replace(['/', '^'], "e"),
        3..=6 => {
            let letter = || {
                pick(
                    rng,
                    &["a", "b", "\\n", "\\u00e9", "\\ud83d\\ude00", "\\ud800", "\\x", "/", "é", "\\\"", " "],
                )
            };
            format!("\"{}\"", many(rng, 4, letter).join(""))
        }
        7 | 8 => format!("[{}]", many(rng, 4, || json(rng, depth - 1)).join(",")),
        _ => {
            let entry = || format!("\"{}\" : {}", pick(rng, &["a", "b", "c"]), json(rng, depth - 1));
            format!("{{{}}}", many(rng, 2, entry).join(" ,"))
        }
    };
    // Occasionally make the JSON invalid.
    match rng.between(0, 40) {
        0 => text.get(1..).unwrap_or_default().to_owned(),
        1 => text + pick(rng, &["]", "}", ",", " x", "\"", ":"]),
        _ => text,
    }
}

fn pattern(rng: &Rng) -> String {
    let item = || {
        let item = pick(
            rng,
            &[
                "a", "b", ".", "%a", "%d", "%s", "%w", "%W", "[ab]", "[^a]", "[a-c]", "[%a_]", "%%", "(",
                ")", "()", "(a*)", "(.)", "%1", "%b()", "%f[%a]", "^", "$", "-", "[]]", "%", "[",
            ],
        );
        format!("{item}{}", pick(rng, &["", "", "", "*", "+", "-", "?"]))
    };
    let anchor = pick(rng, &["", "", "^"]);
    anchor.to_owned() + &many(rng, 4, item).join("")
}

fn struct_format(rng: &Rng) -> String {
    let item = || {
        pick(
            rng,
            &[
                "b", "B", "h", "H", "l", "L", "i", "I", "i3", "I2", "i8", "f", "d", "s", "c3", "c0", "x",
                "<", ">", "!4", "!", " ", "T", "i33", "?", "c9",
            ],
        )
    };
    many(rng, 5, item).join("")
}

impl Program {
    pub fn random(rng: &Rng) -> Program {
        let value = |depth| value(rng, depth);
        let values = |max| many(rng, max, || value(0)).join(",");
        let text = || quoted(&bytes(rng, 12));
        let subject =
            quoted(pick(rng, &["hello world", "a b c", "(a(b)c)", "key = 12, x=7", "aaabbb", ""]).as_bytes());
        let mut arguments = Vec::new();
        let text = match rng.between(0, 24) {
            0 | 1 => format!("return cjson.encode({})", value(3)),
            2 | 3 => {
                arguments = vec![json(rng, 3).into_bytes()];
                "return cjson.encode(cjson.decode(ARGV[1]))".to_owned()
            }
            4 => format!("return cmsgpack.pack({})", values(3)),
            5 => format!("return cmsgpack.pack({})", value(3)),
            6 => format!("return cjson.encode({{cmsgpack.unpack(cmsgpack.pack({}))}})", value(3)),
            7 => {
                arguments = vec![many(rng, 12, || rng.between(0, 256) as u8)];
                "return cjson.encode({cmsgpack.unpack(ARGV[1])})".to_owned()
            }
            8 => {
                arguments = vec![many(rng, 12, || rng.between(0, 256) as u8)];
                let (limit, offset) = (rng.between(0, 4), rng.between(0, 14));
                format!("return cjson.encode({{cmsgpack.unpack_limit(ARGV[1], {limit}, {offset})}})")
            }
            9 | 10 => format!(
                "return struct.pack({:?}, {})",
                struct_format(rng),
                [values(5), "1".into()].join(",").trim_start_matches(',')
            ),
            11 => format!(
                "return cjson.encode({{struct.unpack({:?}, {}, {})}})",
                struct_format(rng),
                text(),
                rng.between(0, 5)
            ),
            12 => format!("return struct.size({:?})", struct_format(rng)),
            13 | 14 => {
                let function = pick(
                    rng,
                    &[
                        "tobit", "bnot", "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror",
                        "bswap", "tohex",
                    ],
                );
                format!("return tostring(bit.{function}({},{}))", number(rng), number(rng))
            }
            15 | 16 => {
                let function = pick(rng, &["find", "match"]);
                let rest = pick(rng, &["", ", 2", ", -3", ", 1, true"]);
                format!(
                    "return cjson.encode({{string.{function}({subject}, {}{rest})}})",
                    quoted(pattern(rng).as_bytes())
                )
            }
            17 | 18 => {
                let replacement = pick(
                    rng,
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
                let rest = pick(rng, &["", ", 1", ", 0"]);
                format!(
                    "return cjson.encode({{string.gsub({subject}, {}, {replacement}{rest})}})",
                    quoted(pattern(rng).as_bytes())
                )
            }
            19 => format!(
                "local all = {{}} for a, b in string.gmatch({subject}, {}) do all[#all + 1] = {{a, b}} end return cjson.encode(all)",
                quoted(pattern(rng).as_bytes())
            ),
            20 => format!("return redis.call('echo', {})", value(0)),
            21 => format!("return redis.pcall('echo', {})", value(0)),
            22 => format!("return tostring({})", number(rng)),
            _ => format!("return {}", value(3)),
        };
        Program { text, arguments }
    }
}
